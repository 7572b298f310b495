"""`xos fs cp`. `driver.py` has the overview."""
