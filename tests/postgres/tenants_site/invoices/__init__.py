"""The application that has a table in the schema of each tenant."""
