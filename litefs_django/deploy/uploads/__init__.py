"""The uploads of a deployed site: their signed URLs, and who may read them (../../files/DESIGN.md)."""
