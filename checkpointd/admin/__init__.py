"""Administrative operations behind the commands of the same name."""
