# The agent reads all .hcl and .json files in this directory in the order of their names. Later files override earlier ones.
# "discovery init" writes the files for servers and clients. /usr/lib/discovery/examples has examples.

data_dir = "/var/lib/discovery"
