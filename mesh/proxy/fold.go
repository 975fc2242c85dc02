package proxy

import "countersign.io/countersign/identity"

const maxFoldedPorts = 32

// endpoints bounds the names and ports that are counted apart. Behind captured listeners, clients choose both.
type endpoints map[endpoint]struct{}

type endpoint struct {
	name string
	port uint16
}

// fold returns the first limit different endpoints as they are. Further ones lose their name, and at last their port.
func (es *endpoints) fold(name string, port uint16, limit int) (string, uint16) {
	if *es == nil {
		*es = endpoints{}
	}
	for _, e := range [...]endpoint{{name, port}, {identity.Folded, port}} {
		if _, known := (*es)[e]; known || len(*es) < limit {
			(*es)[e] = struct{}{}
			return e.name, e.port
		}
		limit += maxFoldedPorts
	}
	return identity.Folded, 0
}
