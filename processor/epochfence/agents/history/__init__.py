"""What a model reads about its calls: the rules of a history, and the texts."""
