package agent

import (
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/internal/revocation/delta"
	"countersign.io/countersign/workloadapi"
	"countersign.io/countersign/workloadapi/mesh"
	"countersign.io/countersign/workloadapi/secrets"
	"countersign.io/countersign/workloadapi/wit"
)

// completeAgent adds to the released interfaces what their users look for at run time. What they get must be converted
// to it, so that the build fails if the agent lacks a method or a wrapper hides one.
type completeAgent interface {
	workloadapi.Source
	wit.Agent
	secrets.Source
	secrets.Counter
	revocation.Source
}

// completeRelay is the same for the services of proxies.
type completeRelay interface {
	mesh.Source
	delta.Source
}
