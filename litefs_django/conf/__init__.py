"""The LITEFS setting as validated dataclasses, and litefs.yml. Importing this package must not load Django."""
