// Package secretholders says which workloads have which version of a secret now. Agents report that to their members,
// which keep it in memory. This package asks all members, and judges their answers. docs/dev/SECRETS.md has the design.
package secretholders

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/secretcopy"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/state"
)

const (
	// askTime is how long the leader, and then the other members, are waited for.
	askTime = 2 * time.Second
	// partBytes ends a message. One more report of the largest size still fits into gRPC's limit of 4 MiB.
	partBytes = 256 << 10
)

type part = memberv1.ListAgentHoldingsResponse

// Config is what a Service needs.
type Config struct {
	peers.Self
	State   State
	Cluster Cluster
	// Reports is push.Service.HeldSecrets.
	Reports func(name string, since time.Time) (_ []*memberv1.AgentHoldings, forgottenUntil time.Time)
	// FirstReady returns when this member first became ready. It is nil before that.
	FirstReady func() *time.Time
}

// State is state.Reader with what else this package needs. The rules of server.State apply.
type State interface {
	state.Reader
	Secret(name string) (*secret.Secret, error)
}

// Cluster reaches the leader and the other members. peers.View implements it.
type Cluster interface {
	peers.Asked
	ReadBarrier(ctx context.Context) error
}

// Service serves the members' SecretHolders API.
type Service struct {
	memberv1.UnsafeSecretHoldersServer
	cfg     Config
	started time.Time
}

// New starts nothing.
func New(cfg Config) *Service { return &Service{cfg: cfg, started: cfg.Now()} }

// AddHolders completes an answer about a secret, in which the reads since a time are already listed. lostReads says
// that no member has the audit records of a part of that period.
func (s *Service) AddHolders(ctx context.Context, name string, since time.Time, lostReads bool,
	resp *adminv1.ListSecretUsesResponse) error {
	if secret.Reserved(name) { // logins have no versions, and transit keys never leave the members
		return nil
	}

	// A member that lags behind a put would take the old version for the newest.
	if !s.isCurrent(ctx) {
		resp.Silent = append(resp.Silent, "member "+s.cfg.MemberID+" cannot reach a leader, so the secret may have a "+
			"newer version")
	}
	found, err := s.cfg.State.Secret(name)
	if err != nil && !errors.Is(err, identity.ErrNotFound) {
		return err
	}

	reports, silent := s.collect(ctx, &memberv1.ListAgentHoldingsRequest{Name: name, Since: api.TimeToWire(since)})
	resp.Silent = append(resp.Silent, silent...)
	j := judge{state: s.cfg.State, name: name, secret: found, now: s.cfg.Now(), lostReads: lostReads}
	j.answer(reports, resp)
	return nil
}

func (s *Service) isCurrent(ctx context.Context) bool {
	ctx, cancel := peers.WithinDeadline(ctx, askTime)
	defer cancel()
	return s.cfg.Cluster.ReadBarrier(ctx) == nil
}

// collect returns the reports of all members, by agent, and sentences about those that may be missing.
func (s *Service) collect(ctx context.Context,
	req *memberv1.ListAgentHoldingsRequest) (reports map[string][]*memberv1.AgentHoldings, silent []string) {
	reports = map[string][]*memberv1.AgentHoldings{}
	unanswered := peers.Question[memberv1.ListAgentHoldingsRequest, part]{
		Method: memberv1.SecretHolders_ListAgentHoldings_FullMethodName, Handler: s.ListAgentHoldings, Limit: askTime,
	}.AskAll(ctx, s.cfg.Self, s.cfg.Cluster, req, func(_ string, p *part) {
		silent = append(silent, p.Silent...)
		for _, r := range p.Reports {
			reports[r.Agent] = append(reports[r.Agent], r)
		}
	})

	slices.Sort(silent)
	return reports, append(silent, unanswered.Gaps("the holders that its agents report are missing")...)
}

// ListAgentHoldings sends what this member's agents have reported.
func (s *Service) ListAgentHoldings(req *memberv1.ListAgentHoldingsRequest,
	stream grpc.ServerStreamingServer[part]) error {
	if err := secret.CheckName(req.Name); err != nil {
		return err
	}
	since := api.TimeFromWire(req.Since)
	reports, forgottenUntil := s.cfg.Reports(req.Name, since)

	out := peers.NewBatch(stream.Send, partBytes)
	if s.awaitsHolders(req.Name) {
		out.Part.Silent = append(out.Part.Silent, "member "+s.cfg.MemberID+" has just started, so some agents and "+
			"sidecars may not have reconnected yet")
	}
	if forgottenUntil.After(since) {
		out.Part.Silent = append(out.Part.Silent, "member "+s.cfg.MemberID+" has no room for the reports of all "+
			"sidecars that have disconnected. "+shorterPeriod(req.Name, s.cfg.Now().Sub(forgottenUntil)))
	}

	for _, r := range reports {
		out.MakeRoom(proto.Size(r))
		out.Part.Reports = append(out.Part.Reports, r)
	}
	return out.Flush()
}

// awaitsHolders reports whether this member may have forgotten holders by its restart that have yet to come back.
func (s *Service) awaitsHolders(name string) bool {
	ready := s.cfg.FirstReady()
	if ready != nil && s.cfg.Now().Sub(*ready) > secretcopy.ReconnectTime {
		return false
	}

	found, err := s.cfg.State.Secret(name)
	if err != nil { // the member that was asked reports that, and has the newest state
		return false
	}
	isNew := func(v secret.Version) bool { return v.Number == 1 && v.CreatedAt.After(s.started) }
	return !slices.ContainsFunc(found.Versions, isNew)
}

// shorterPeriod says how to leave out the sidecars that have been absent for so long. Such a period also hides all
// that happened earlier, so the advice must not be given for one sidecar. It sends the admin to the full answer first,
// because the answers during a wait lack the reads, which may be the only trace of an agent.
func shorterPeriod(name string, absent time.Duration) string {
	return fmt.Sprintf("--since %v leaves out the disconnected sidecars, but also all earlier reads. Give it only if "+
		"no silent or unknown holder still uses an old version. To list them all, run: `countersign secret uses %s`",
		max(absent.Truncate(time.Second), time.Second), shellword.Quote(name))
}
