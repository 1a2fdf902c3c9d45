"""Models of other libraries on each mesh, against one process."""
