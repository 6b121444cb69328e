"""Takes calls back on two real replicas, in every order to a bound, and compares with a model."""
