"""An editor at work in Wagtail's admin pages. `test_wagtail.py` runs this in the environment of a new site."""

import io
from pathlib import Path

import django

import gimmal
from tests.integration.waiting import wait_until

COUNT = 10
PUBLISH = {"action-publish": "1"}


def main() -> None:
    django.setup()  # before the import of any model
    from django.contrib.auth.models import User
    from django.core.files.uploadedfile import SimpleUploadedFile
    from django.test import Client
    from PIL.Image import new as new_picture
    from wagtail.images.models import Image
    from wagtail.models import Page

    browser, tasks = Client(), gimmal.shared().queue("cms.default")
    browser.force_login(User.objects.create_superuser("editor"))

    def submit(path: str, **form: object) -> None:
        """Wait for the form's tasks too: an idle worker is the most likely to overtake a commit."""
        assert browser.post(f"/admin/{path}/", form).status_code == 302, path
        wait_until(lambda: not any(map(tasks.stats().get, ("pending", "in_progress", "delayed"))), "no task is left")
        assert not tasks.dead_letters()

    home = Page.objects.get(depth=2)
    for number in range(COUNT):
        submit(f"pages/add/home/homepage/{home.id}", title="apple", slug=f"page{number}", **PUBLISH)
    assert Page.objects.search("apple").count() == COUNT
    for page in Page.objects.filter(title="apple"):
        submit(f"pages/{page.id}/edit", title="pear", slug=page.slug, **PUBLISH)
    assert Page.objects.search("pear").count() == COUNT

    new_picture("RGB", (8, 8)).save(picture := io.BytesIO(), "PNG")
    for _ in range(COUNT):
        submit("images/add", title="plum", file=SimpleUploadedFile("plum.png", picture.getvalue()))
    assert Image.objects.search("plum").count() == COUNT
    for image in Image.objects.all():
        submit(f"images/{image.id}/delete")
        assert not Path(image.file.path).exists()
    assert tasks.stats()["completed"] >= 4 * COUNT


if __name__ == "__main__":
    main()
