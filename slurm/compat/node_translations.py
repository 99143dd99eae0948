"""`slurm.node.chinese` of 0.1.0, derived from the catalog."""

from contract.compat.books import Book, page

PAGES = tuple(map(page, ("network", "tune", "errors")))
NODE = Book(*PAGES)
