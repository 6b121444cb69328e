"""Local servers for the programs of examples/recipes, behind a proxy that injects faults."""
