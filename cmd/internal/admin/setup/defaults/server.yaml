# A member of a Countersign cluster. After a change:
#   countersign config check && systemctl restart countersign
#
# As installed, this is a cluster of one for trying things out, and only this machine can reach it.
# "countersign init" replaces this file for a real cluster, as long as nobody has edited it.
version: 1
trust_domain: trial.test
name: trial
listen: 127.0.0.1:8443

# More settings, with their defaults. docs/reference/settings.md in the manual has all of them.

# The unit countersign.service may write only to these two folders.
#data_dir: /var/lib/countersign
#admin_socket: /run/countersign/admin.sock

# /live, /ready and /metrics, in plain HTTP.
#health: 127.0.0.1:8080

# The lifetimes of SVIDs whose entry names none.
#x509_ttl: 1h
#jwt_ttl: 5m

# The key that protects the data lies beside the data until you name another (docs/operate/sealing.md).
#seal:
#  key: file:/var/lib/countersign/kek

#log:
#  level: info
#  format: text
