from django.db import migrations


class Migration(migrations.Migration):
    operations = (
        migrations.RunSQL("CREATE TABLE shop_item (price INTEGER)"),
        migrations.RunSQL("INSERT INTO shop_item VALUES (5)"),
    )
