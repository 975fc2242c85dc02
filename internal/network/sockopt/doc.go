// Package sockopt has the socket options that the proxy and the mesh's capture share, as net.Dialer.Control takes them.
package sockopt
