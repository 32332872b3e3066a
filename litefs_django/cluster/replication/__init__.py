"""The relay between the nodes' LiteFS, and unreplicated transactions. See DESIGN.md."""
