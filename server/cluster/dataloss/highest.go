package dataloss

import "countersign.io/countersign/identity/epoch"

// narrow makes a position of an agent's highest sequence and highest revision. That revision can be newer than the
// position that the agent reports, because some responses, such as a secret's, name no sequence. The two may come from
// different messages, so a revision that a later epoch has used proves no loss, and is left out.
func narrow(h epoch.History, highest epoch.Position) epoch.Position {
	fate, next := h.Judge(highest)
	if fate == epoch.Lost && highest.Revision >= next.Start.Revision && highest.Revision <= h.Now.Revision {
		highest.Revision = 0
	}
	return highest
}
