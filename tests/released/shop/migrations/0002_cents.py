from django.db import migrations


class Migration(migrations.Migration):
    atomic = False
    dependencies = (("shop", "0001_prices"),)
    operations = (
        migrations.RunSQL("UPDATE shop_item SET price = price * 100"),
        # This fails until a test creates the table.
        migrations.RunSQL("INSERT INTO shop_log SELECT price FROM shop_item"),
    )
