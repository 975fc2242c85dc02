// Package mesh holds a member's side of the service mesh. Package intentions serves the intentions to admins, package
// simulate decides recorded traffic by changed ones, and package directory tells agents which identities an address
// stands for. The proxy, and the code that decides a connection, are in the top-level directory mesh.
package mesh
