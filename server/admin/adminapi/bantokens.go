package adminapi

import (
	"context"
	"errors"
	"fmt"
	"time"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/audit/nodenames"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/store/txn"
)

// A join token admits a banned machine again, which is how an admin readmits it. But a repeated script or an unfinished
// relabelling may have left a token on the machine, and its agent uses that as soon as it hears of the ban. So a ban
// also revokes the machine's unused tokens.

// tokensTime bounds that work, which goes on if the caller hangs up.
const tokensTime = 30 * time.Second

// banMachine writes the ban first, so that no trouble with a token can delay or prevent it. A ban that is repeated
// after a crash takes the remaining steps.
func (s *Service) banMachine(ctx context.Context, r *effects.Report, a *identity.Agent) error {
	before := s.cfg.State.Revision()
	err := s.ban(ctx, a)
	if errors.Is(err, txn.ErrTried) {
		own, nameless, _ := s.tokensOf(a, before) // a dry run shows what can be read
		warnOfTokens(r, own, nameless)
	}
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(txn.Require(context.WithoutCancel(ctx), nil), tokensTime)
	defer cancel()
	own, nameless, err := s.tokensOf(a, before)
	for _, token := range own {
		err = errors.Join(err, s.withdrawToken(ctx, r, token))
	}
	if err != nil {
		return fmt.Errorf("the agent is banned, but its unused join tokens may still admit the machine, so repeat "+
			"the ban: %w", err)
	}
	warnOfTokens(r, own, nameless)
	return nil
}

// tokensOf returns the unused tokens with the agent's name or Kubernetes node, and those that name no machine. A token
// counts as unused if it has admitted its agent only after the revision before.
func (s *Service) tokensOf(a *identity.Agent, before uint64) (own, nameless []identity.JoinToken, _ error) {
	now, name := s.cfg.Now(), nodenames.Listed(a)
	for after, more := "", true; more; more = after != "" {
		page, next, err := s.cfg.State.JoinTokens(after, maxPage)
		if err != nil {
			return own, nameless, fmt.Errorf("listing join tokens: %w", err)
		}
		for _, token := range page {
			unused := token.Admits(identity.JoinAgent, now) == nil
			sameName := name != "" && token.Name == name
			sameNode := a.KubeNode != "" && token.KubeCluster == a.KubeCluster && token.KubeNode == a.KubeNode
			switch {
			case sameName || sameNode:
				joined := s.agentOf(token)
				if unused || (joined != nil && !joined.Banned && joined.Revision > before) {
					own = append(own, token)
				}
			case unused && token.Name == "" && token.KubeNode == "":
				nameless = append(nameless, token)
			}
		}
		after = next
	}
	return own, nameless, nil
}

// agentOf returns the agent that a token has admitted, or nil.
func (s *Service) agentOf(token identity.JoinToken) *identity.Agent {
	made, err := node.JoinAgent(s.cfg.TrustDomain, token, s.cfg.Now())
	if err != nil { // it is a member's token
		return nil
	}
	a, _ := s.cfg.State.Agent(made.ID)
	return a
}

// withdrawToken revokes a token. If the machine was quicker and has used it, its new agent is banned too.
func (s *Service) withdrawToken(ctx context.Context, r *effects.Report, token identity.JoinToken) error {
	rpc.About(ctx, token.ID)
	_, err := s.cfg.State.RevokeJoinToken(ctx, s.cfg.Now(), token.ID)
	if !errors.Is(err, identity.ErrPrecondition) {
		return err
	}

	joined := s.agentOf(token)
	if joined == nil {
		return err
	}
	rpc.About(ctx, joined.ID)
	noteBesideBan(r, warning.BanSpreads, "agent "+joined.ID+" has just joined with a token of this machine, and is "+
		"banned too")
	return s.ban(ctx, joined)
}

func warnOfTokens(r *effects.Report, own, nameless []identity.JoinToken) {
	if len(own) > 0 {
		noteBesideBan(r, warning.CannotRejoin, "the ban also revokes the machine's unused join tokens ("+
			tokenIDs(own)+"). To admit the machine again, create a new token")
	}
	if len(nameless) > 0 {
		noteBesideBan(r, warning.AccessRemains, "unused join tokens without a name stay valid ("+tokenIDs(nameless)+
			"), and admit the machine if it has one of them. \"countersign token list\" shows them all. To revoke "+
			"one, run: `countersign token revoke ID`")
	}
}

// noteBesideBan adds a warning that does not stop --strict, because no token is a reason to leave a machine unbanned.
func noteBesideBan(r *effects.Report, name warning.Name, text string) {
	r.Warnings = append(r.Warnings, effects.Warning{Kind: effects.Caution, Name: name, Inherited: true, Text: text})
}

func tokenIDs(tokens []identity.JoinToken) string {
	var ids []string
	for _, token := range tokens {
		ids = append(ids, token.ID)
	}
	return effects.Some(ids)
}
