"""One module for each page of the console. Each has `routes`, and `app.PAGES` lists the modules."""
