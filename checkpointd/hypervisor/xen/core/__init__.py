"""What all parts of the Xen backend use: the bindings of Xen's libraries, and the detection of migrations."""
