"""What all parts of the Xen backend use: the bindings of Xen's libraries, and a domain's devices in xenstore."""
