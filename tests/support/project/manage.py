"""manage.py of the project with the settings `tests.support.project.settings`."""

import sys

from django.core.management import execute_from_command_line

if __name__ == "__main__":
    execute_from_command_line(sys.argv)
