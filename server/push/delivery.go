package push

import (
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/usage"
)

// RuleDelivery lists the agents with a subscription under to. Agents cannot subscribe yet.
func (s *Service) RuleDelivery(to identity.Pattern, revision uint64) []usage.Delivery { return nil }
