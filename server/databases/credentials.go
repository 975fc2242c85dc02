package databases

import (
	"errors"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/authn"
	"countersign.io/countersign/internal/authn/origin"
	"countersign.io/countersign/server/access"
)

// checkHolder is Config.CheckHolder for a Config that has the earlier two functions in its place.
func (c *Config) checkHolder(p authn.Principal, _ authn.Door) error {
	if c.CheckServed == nil || c.CheckSVID == nil {
		return errors.New("cannot verify the holder of a database lease, because no check is configured. This is a " +
			"bug in the calling program")
	}
	switch agent := origin.Value(p.Selectors, "agent:id"); {
	case p.Origin.Basis != identity.Basis{} && p.ID != spiffeid.ID{}:
		return c.CheckSVID(p.ID.String(), p.Origin.Basis)
	case agent != "":
		return c.CheckServed(agent)
	case origin.Value(p.Selectors, "k8s:pod-uid") != "":
		return c.CheckServed(access.PodID(p.Selectors))
	}
	return nil
}
