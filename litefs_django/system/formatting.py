"""Sizes and errors, as the commands print them."""


def format_size(size: int) -> str:
    """Return a size like "34.1 MB" or "512 bytes"."""
    return f"{size / 1e6:,.1f} MB" if size >= 100_000 else f"{size:,} bytes"


def as_sentence(error: Exception) -> str:
    """Return an error's message in a form that another sentence can follow."""
    if isinstance(error, OSError):
        where = f"{error.filename}: " if error.filename else ""
        return f"{where}{error.strerror or error}."
    return str(error) if str(error).endswith((".", "?")) else f"{error}."
