"""An app whose second migration is partly applied in the frozen data. Its operations must not change."""
