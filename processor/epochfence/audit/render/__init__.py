"""Shows the results of an audit to users: pages, diagrams, sentences."""
