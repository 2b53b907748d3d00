# The agent reads all .hcl and .json files in this folder in the order of their names. Later files override earlier ones.
# /usr/lib/discovery/examples has files for servers and clients.

data_dir = "/var/lib/discovery"
