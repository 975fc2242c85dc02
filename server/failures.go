package server

import (
	"context"
	"net/netip"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks/failures"
	"countersign.io/countersign/server/mesh/intentions"
	"countersign.io/countersign/server/secrets"
)

func (s *Server) newRefused(m *missingParts) *failures.Tracker {
	c := &s.cfg
	return failures.New(demand(m, failures.Config{
		State: c.State, HomeCluster: c.Home.Cluster, HomeAccounts: c.Home.AgentAccounts,
		Uptime: s.clock.Uptime, Now: c.Now, Agents: c.State.AllAgents,
		HasIdentity: s.hasIdentity, HasSecret: s.hasSecret,
		IsWaiting: func(ids []string, name string) bool { return s.secrets.IsWaiting(ids, name) },
	}))
}

func (s *Server) newFailing(m *missingParts) *failures.Failing {
	c := &s.cfg
	return failures.NewFailing(demand(m, failures.FailingConfig{
		Self: c.Self, State: c.State, Cluster: c.Cluster.View(), Worked: s.recentUse,
		HasIdentity: s.hasIdentity, HasSecret: s.hasSecret,
		HasProxy:  func(id string) bool { return s.push.HasProxy(id) },
		IsWaiting: func(ids []string, name string) bool { return s.secrets.IsWaiting(ids, name) },
	}))
}

func (s *Server) hasIdentity(sel []identity.Selector) bool {
	ids, _ := s.issuance.Rehearse(sel) // if there are IDs, the error is about another entry
	return len(ids) > 0
}

// hasSecret reports whether a policy lets the IDs read a secret that exists. Of a database, it asks only the policies.
func (s *Server) hasSecret(ids []string, name string) bool {
	if _, err := s.secrets.Authorize(secrets.Principal{IDs: ids}, name, secret.Read); err != nil {
		return false
	}
	if secret.Reserved(name) {
		return true
	}

	newest, err := s.cfg.State.SealedSecret(name, 0)
	return err == nil && (newest.ExpiresAt.IsZero() || s.cfg.Now().Before(newest.ExpiresAt))
}

// trackedAudit shows the packages failures and recentuse the events that the services record anyway.
type trackedAudit struct {
	rpc.Audit
	server *Server
}

func (a trackedAudit) Note(kind string, e audit.Event) {
	a.server.refusals.Note(kind, &e)
	a.server.failing.NoteEvent(kind, &e)
	a.Audit.Note(kind, e)
}

func (a trackedAudit) Record(ctx context.Context, events ...audit.Event) error {
	if err := a.Audit.Record(ctx, events...); err != nil {
		return err
	}

	for i := range events {
		a.server.recentUse.Note(&events[i])
		a.server.refusals.Note("", &events[i])
		a.server.failing.NoteEvent("", &events[i])
	}
	return nil
}

// readOwnLog takes turns with the other readers of this member's audit log.
func (s *Server) readOwnLog(ctx context.Context, f audit.Filter, each func(*audit.Record)) (gaps []string) {
	scan := intentions.Scan{Filter: f, What: "earlier uses", Each: each}
	for {
		missing, more := s.rules.ScanLog(ctx, scan)
		gaps = append(gaps, missing...)
		if more == nil {
			return gaps
		}
		scan.After = more
	}
}

// NoteDistrust is for ListenConfig.Distrusted.
func (s *Server) NoteDistrust(from netip.Addr) { s.refusals.NoteDistrust(from) }

// verifyInstance verifies the token of a cloud instance, and notes its owner in case the attestation fails later.
func (s *Server) verifyInstance(ctx context.Context, token []byte) (*identity.Provider, []identity.Selector, error) {
	p, selectors, err := s.providers.VerifyInstance(ctx, token)
	if err != nil {
		return nil, nil, err
	}
	if id, ok := node.InstanceAgent(s.cfg.TrustDomain, p.Preset, selectors); ok {
		failures.Identified(ctx, identity.Agent{ID: id.String(), Kind: p.Preset})
	}
	return p, selectors, nil
}
