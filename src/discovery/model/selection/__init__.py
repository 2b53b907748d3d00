"""Selection of the instances and addresses that a lookup returns, shared by HTTP and DNS."""
