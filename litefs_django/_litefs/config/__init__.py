"""The LITEFS setting as validated dataclasses, and the litefs.yml that follows from it."""
