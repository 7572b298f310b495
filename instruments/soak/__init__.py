"""`make soak`: the table of long test runs (`cases`), and the program that runs them (`runner`)."""
