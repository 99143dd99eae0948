"""Import-linter's layers leave the modules within one layer unchecked."""

from graphlib import TopologicalSorter

import grimp


def test_no_modules_import_each_other():
    graph = grimp.build_graph("ciuic", "ciuic_hook", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    order = list(TopologicalSorter(imports).static_order())  # a CycleError names the modules
    assert order.index("ciuic.trainer.main") < order.index("ciuic.trainer.preload")
