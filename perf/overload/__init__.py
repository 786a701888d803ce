"""The overload benchmark: the memory budget under more input than the relay can store or deliver."""
