package node

import "countersign.io/countersign/identity"

// Superseded returns the IDs of the agents for which a later one has attested with the same common name.
//
// An agent's ID comes from its certificate, so a machine leaves such a record behind after each renewal. The record
// may also belong to a second machine that has the same name. Callers therefore disregard it only while it is
// disconnected, and never where its SVIDs or a ban are concerned.
//
// The order is that of the log, so no clock affects it. Only the name in the certificate counts, because an agent can
// choose the host name that it reports.
func Superseded(agents []identity.Agent) map[string]bool {
	latest := map[string]uint64{}
	for _, a := range agents {
		if name := a.CommonName(); name != "" {
			latest[name] = max(latest[name], a.Revision)
		}
	}
	superseded := map[string]bool{}
	for _, a := range agents {
		if a.Revision < latest[a.CommonName()] {
			superseded[a.ID] = true
		}
	}
	return superseded
}
