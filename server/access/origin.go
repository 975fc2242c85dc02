package access

import (
	"fmt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/rpc"
)

// CheckOrigin refuses a workload's SVID if the identity provider or the node that it came through no longer counts.
// Otherwise a banned machine would stay an admin or a downstream cluster until its SVID expires, and could lift its
// own ban.
func (s *Service) CheckOrigin(c rpc.Caller) error {
	if c.Chain == nil || len(*c.Chain) == 0 {
		return nil
	}
	b := identity.BasisOfSerial((*c.Chain)[0].SerialNumber)
	switch {
	case s.cfg.CheckProviderOf != nil && s.cfg.CheckProviderOf(b) != nil:
		return fmt.Errorf("%w: the SVID of %s rests on an identity provider that was deleted or changed",
			identity.RefusedNoRole, c.ID)
	case s.cfg.NodeEnded == nil || !s.cfg.NodeEnded(b):
		return nil
	case s.cfg.Now().Sub(c.Issued) < recordLag && s.cfg.AgentUnknown(b):
		return fmt.Errorf("%w: the SVID of %s came through an agent that was evicted, or that this member does not "+
			"know yet: try again with a new SVID, or ask another member", identity.ErrUnavailable, c.ID)
	}
	return fmt.Errorf("%w: the SVID of %s came from a machine that is banned or evicted", identity.RefusedNoRole, c.ID)
}
