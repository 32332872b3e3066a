"""Tests of the message board: `python manage.py test`. They use an in-memory database and do not need LiteFS."""

from django.contrib.auth.models import User
from django.core.files.base import ContentFile
from django.core.files.uploadedfile import SimpleUploadedFile
from django.db import IntegrityError
from django.db.transaction import atomic
from django.test import TestCase
from django.urls import reverse

from board.models import Message
from board.uploads import MAX_SIZE
from litefs_django import NotPrimaryError
from litefs_django.files.models import MediaFile
from litefs_django.testing import as_replica, unknown_commit


class MessageTests(TestCase):
    user: User

    @classmethod
    def setUpTestData(cls) -> None:
        cls.user = User.objects.create_user("ada")

    def test_newest_first_on_pages_of_ten(self) -> None:
        for number in range(1, 13):
            Message.objects.create(author=self.user, text=f"number {number}.")

        first = self.client.get(reverse("message-list"))
        second = self.client.get(reverse("message-list"), {"page": 2})

        self.assertEqual([m.text for m in first.context["page"]], [f"number {n}." for n in range(12, 2, -1)])
        self.assertEqual([m.text for m in second.context["page"]], ["number 2.", "number 1."])
        self.assertContains(second, "Page 2 of 2")

    def test_posting_requires_login(self) -> None:
        response = self.client.post(reverse("message-create"), {"text": "hello"})

        self.assertRedirects(response, f"{reverse('login')}?next={reverse('message-create')}")
        self.assertFalse(Message.objects.exists())

    def test_posting(self) -> None:
        self.client.force_login(self.user)

        response = self.client.post(reverse("message-create"), {"text": "<b>hello</b>"}, follow=True)

        self.assertContains(response, "&lt;b&gt;hello&lt;/b&gt;")
        self.assertEqual(Message.objects.get().author, self.user)

    def test_empty_message_is_rejected(self) -> None:
        self.client.force_login(self.user)

        response = self.client.post(reverse("message-create"), {"text": " "})

        self.assertContains(response, "This field is required.")

    def test_only_the_author_can_delete_a_message(self) -> None:
        message = Message.objects.create(author=self.user, text="mine")
        address = reverse("message-delete", args=[message.pk])
        self.client.force_login(User.objects.create_user("bob"))
        self.assertEqual(self.client.post(address).status_code, 404)

        self.client.force_login(self.user)
        self.assertContains(self.client.get(address), "mine")
        self.assertRedirects(self.client.post(address), reverse("message-list"))
        self.assertFalse(Message.objects.exists())


class AccountTests(TestCase):
    def test_sign_up_logs_in(self) -> None:
        fields = {"username": "ada", "password1": "difference engine", "password2": "difference engine"}

        response = self.client.post(reverse("signup"), fields, follow=True)

        self.assertContains(response, "Log out")

    def test_messages_are_in_the_admin(self) -> None:
        admin = User.objects.create_superuser("root")
        Message.objects.create(author=admin, text="seen by the admin")
        self.client.force_login(admin)

        response = self.client.get(reverse("admin:board_message_changelist"), {"q": "seen"})

        self.assertContains(response, "seen by the admin")


PICTURE = bytes.fromhex(
    "89504e470d0a1a0a0000000d4948445200000001000000010806000000"
    "1f15c4890000000d49444154789c63f8cfc0f01f00050001ff56c72f0d0000000049454e44ae426082"
)
SCRIPT = b"<script>alert(document.cookie)</script>"


class UploadTests(TestCase):
    user: User

    @classmethod
    def setUpTestData(cls) -> None:
        cls.user = User.objects.create_superuser("ada")

    def setUp(self) -> None:
        self.client.force_login(self.user)

    def post(self, name: str, content: bytes) -> Message:
        fields = {"text": "with a file", "attachment": SimpleUploadedFile(name, content)}
        self.assertRedirects(self.client.post(reverse("message-create"), fields), reverse("message-list"))
        return Message.objects.latest("pk")

    def test_a_picture_is_shown(self) -> None:
        message = self.post("One pixel.PNG", PICTURE)

        self.assertContains(self.client.get(reverse("message-list")), f'<img src="{message.attachment.url}"')
        response = self.client.get(message.attachment.url)
        self.assertEqual(response.getvalue(), PICTURE)
        self.assertEqual(response["Content-Type"], "image/png")
        self.assertEqual(response["Content-Disposition"], 'inline; filename="One_pixel.PNG"')

    def test_other_files_are_downloaded(self) -> None:
        for name in ("a.html", "a.svg", "a.xhtml", "a.js", "a", "a.png.html", "a.htm\u0142"):
            message = self.post(name, SCRIPT)

            self.assertNotContains(self.client.get(reverse("message-list")), f'<img src="{message.attachment.url}"')
            response = self.client.get(message.attachment.url)
            self.assertEqual(response.getvalue(), SCRIPT)
            expected = "image/svg+xml" if name == "a.svg" else "application/octet-stream"
            self.assertEqual(response["Content-Type"], expected)
            self.assertRegex(response["Content-Disposition"], "^attachment; filename")

    def test_html_named_as_a_picture_is_not_rendered(self) -> None:
        fields = {"text": "!", "attachment": SimpleUploadedFile("a.png", SCRIPT, content_type="text/html")}
        self.client.post(reverse("message-create"), fields)

        response = self.client.get(Message.objects.get().attachment.url)

        self.assertEqual(response["Content-Type"], "image/png")
        self.assertEqual(response["X-Content-Type-Options"], "nosniff")
        self.assertEqual(response["Content-Security-Policy"], "default-src 'none'; sandbox")

    def test_unsafe_names(self) -> None:
        for name, kept in [
            ("../../etc/passwd", "passwd"),
            ("a b;c=<i>.png", "a_bci.png"),
            ("x" * 150 + ".png", "x" * 150 + ".png"),
        ]:
            message = self.post(name, PICTURE)

            self.assertEqual(message.filename, kept)
            self.assertEqual(self.client.get(message.attachment.url).getvalue(), PICTURE)

    def test_the_same_name_twice(self) -> None:
        first = self.post("a.txt", b"first")
        second = self.post("a.txt", b"second")

        self.assertEqual((first.filename, second.filename), ("a.txt", "a.txt"))
        self.assertEqual(self.client.get(first.attachment.url).getvalue(), b"first")
        self.assertEqual(self.client.get(second.attachment.url).getvalue(), b"second")

    def test_size_limit(self) -> None:
        self.post("a.bin", bytes(MAX_SIZE))

        file = SimpleUploadedFile("b.bin", bytes(MAX_SIZE + 1))
        response = self.client.post(reverse("message-create"), {"text": "more", "attachment": file})

        self.assertContains(response, "10.0\xa0MB is the limit.")
        self.assertEqual((Message.objects.count(), MediaFile.objects.count()), (1, 1))

    def test_deleted_with_its_message(self) -> None:
        message = self.post("a.txt", b"mine")
        address = message.attachment.url

        self.client.post(reverse("message-delete", args=[message.pk]))

        self.assertEqual(self.client.get(address).status_code, 404)
        self.assertFalse(MediaFile.objects.exists())

    def test_deleted_with_its_author(self) -> None:
        self.post("a.txt", b"mine")

        User.objects.filter(pk=self.user.pk).delete()

        self.assertFalse(MediaFile.objects.exists())

    def test_a_message_that_is_not_saved_leaves_no_file(self) -> None:
        with self.assertRaises(IntegrityError), atomic():
            Message.objects.create(text="by nobody", attachment=ContentFile(b"lost", "a.txt"))

        self.assertFalse(MediaFile.objects.exists())

    def test_replaced_and_cleared_in_the_admin(self) -> None:
        message = self.post("first.txt", b"first")
        address = reverse("admin:board_message_change", args=[message.pk])
        self.assertContains(self.client.get(address), f'href="{message.attachment.url}"')
        fields = {"author": self.user.pk, "text": message.text}

        self.client.post(address, {**fields, "attachment": SimpleUploadedFile("second.txt", b"second")})
        message.refresh_from_db()
        self.assertEqual(message.filename, "second.txt")
        self.assertEqual(self.client.get(message.attachment.url).getvalue(), b"second")

        self.client.post(address, fields)
        self.assertEqual(self.client.get(message.attachment.url).getvalue(), b"second")

        self.client.post(address, {**fields, "attachment-clear": "on"})
        message.refresh_from_db()
        self.assertFalse(message.attachment)
        self.assertFalse(MediaFile.objects.exists())

    def test_deleted_in_the_admin_list(self) -> None:
        message = self.post("a.txt", b"mine")
        fields = {"action": "delete_selected", "_selected_action": message.pk, "post": "yes"}

        self.client.post(reverse("admin:board_message_changelist"), fields)

        self.assertFalse(MediaFile.objects.exists())


class NodeTests(TestCase):
    def test_a_replica_shows_pages_and_forwards_forms(self) -> None:
        self.client.force_login(User.objects.create_user("ada"))

        with as_replica():
            response = self.client.post(reverse("message-create"), {"text": "forwarded"}, follow=True)

        self.assertContains(response, "forwarded")
        self.assertContains(response, "replica")

    def test_a_script_cannot_write_on_a_replica(self) -> None:
        with as_replica(), self.assertRaises(NotPrimaryError):
            User.objects.create_user("ada")

    def test_a_doubtful_message_is_not_confirmed(self) -> None:
        self.client.force_login(User.objects.create_user("ada"))
        self.client.raise_request_exception = False

        with unknown_commit(saved=False), self.assertLogs("django.request", "ERROR"):
            response = self.client.post(reverse("message-create"), {"text": "doubtful"})

        self.assertEqual(response.status_code, 500)
        self.assertFalse(Message.objects.exists())

    def test_footer_without_litefs(self) -> None:
        self.assertContains(self.client.get(reverse("message-list")), "LiteFS is off")
