package migration

import (
	"context"
	"crypto/tls"
	"fmt"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/server/authority/livesvids"
)

const (
	// defaultSyncTime is the refresh hint by which SPIRE's partners poll. Its agents are faster.
	defaultSyncTime = 5 * time.Minute
	maxAddress      = 300
	maxMintedBytes  = 1 << 20
)

// StartMigration introduces this cluster to SPIRE with an SVID that SPIRE minted. From then on SPIRE has our root, and
// members sign their own SVIDs for it.
func (s *Service) StartMigration(ctx context.Context, req *adminv1.StartMigrationRequest) (*adminv1.Migration, error) {
	now, err := s.cfg.KnownTime(ctx)
	if err != nil {
		return nil, err
	}
	m, err := s.requested(req, now)
	if err != nil {
		return nil, err
	}
	svid, err := s.readMinted(req, m)
	if err != nil {
		return nil, err
	}
	if err := s.checkNoUpstream(); err != nil {
		return nil, err
	}
	// 1. Verify the server, and that it takes our ID for an admin. Nothing has changed so far.
	c, err := s.dial(m, svid)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	theirs, err := c.bundle(ctx)
	if err != nil {
		return nil, err
	}
	u, err := c.usage(ctx, now)
	if err != nil {
		return nil, err
	}
	m, missing, err := s.merge(withUsage(m, u, s.cfg.Now()), theirs)
	if err != nil {
		return nil, err
	}
	out := s.status(m, u, nil, now)
	if out.DryRun = req.DryRun; req.DryRun {
		return out, nil
	}
	// 2. Store the record, so that IDs with power in SPIRE are refused before SPIRE trusts us.
	if err := s.put(ctx, m); err != nil {
		return nil, err
	}
	// 3. Append our keys. After a crash before this, the status says to repeat the call.
	if err := c.give(ctx, missing); err != nil {
		return nil, fmt.Errorf("%w. SPIRE's keys are stored, but SPIRE may not have this cluster's keys yet. Repeat "+
			"this command", err)
	}
	return out, nil
}

// requested returns the record that a request asks for, without SPIRE's keys.
func (s *Service) requested(req *adminv1.StartMigrationRequest, now time.Time) (*identity.Migration, error) {
	m := identity.Migration{SyncTime: defaultSyncTime}
	if old := s.cfg.Store.Migration(); old != nil {
		m = *old
	}
	if !m.Active() {
		m.StartedAt, m.UnusedSince = now.UTC(), time.Time{}
	}
	m.Phase, m.Address, m.EndedAt, m.Roots, m.JWT = identity.MigrationActive, req.Address, time.Time{}, nil, nil
	host, port, err := net.SplitHostPort(req.Address)
	if n, _ := strconv.ParseUint(port, 10, 32); err != nil || host == "" || n == 0 || n > 65535 ||
		len(req.Address) > maxAddress || strings.ContainsAny(host, "/@?# ") || identity.Printable(host) != host {
		return nil, fmt.Errorf("%w: the SPIRE server address %.100q must be HOST:PORT, as in the SPIRE agents' "+
			"server_address and server_port", identity.ErrInvalid, identity.RedactURL(req.Address))
	}
	if req.SyncTime != nil {
		if m.SyncTime = req.SyncTime.AsDuration(); m.SyncTime < time.Second {
			return nil, fmt.Errorf("%w: the sync time %v is too short. It must be at least 1s, and longer than the "+
				"sync_interval of SPIRE's agents", identity.ErrInvalid, m.SyncTime)
		}
	}
	if req.LongestTtl != nil { // what SPIRE shows raises it again
		m.LongestTTL = req.LongestTtl.AsDuration()
	}
	if req.PublishMlDsa != nil {
		m.PublishMLDSA = *req.PublishMlDsa
	}
	if len(req.AdminIds) > 0 {
		m.ConfiguredAdmins = slices.Compact(slices.Sorted(slices.Values(req.AdminIds)))
	}
	for _, admin := range req.AdminIds {
		if _, err := spiffeid.FromString(admin); err != nil || len(admin) > 2048 {
			return nil, fmt.Errorf("%w: admin ID %.100q is not a valid SPIFFE ID. Use an ID from SPIRE's admin_ids",
				identity.ErrInvalid, admin)
		}
	}
	if len(s.cfg.Store.Bundle().X509) == 0 {
		return nil, fmt.Errorf("%w: the trust domain has no X.509 authority yet", identity.ErrUnavailable)
	}
	return &m, m.Check()
}

// readMinted returns the request's SVID, and puts the roots of its bundle into m.
func (s *Service) readMinted(req *adminv1.StartMigrationRequest, m *identity.Migration) (*tls.Certificate, error) {
	defer clear(req.Key)
	bad := func(format string, args ...any) (*tls.Certificate, error) {
		return nil, fmt.Errorf("%w: %s. To get a new SVID, run: `spire-server x509 mint -spiffeID %s -write DIRECTORY`",
			identity.ErrInvalid, fmt.Sprintf(format, args...), s.ownID())
	}
	if len(req.Svid)+len(req.Key)+len(req.Bundle) > maxMintedBytes {
		return bad("the SVID from SPIRE, its key and its bundle are too large (the limit is %d bytes in total)",
			maxMintedBytes)
	}
	svid, err := x509svid.Parse(req.Svid, req.Key)
	switch td := s.cfg.TrustDomain; {
	case err != nil:
		return bad("reading the SVID from SPIRE: %v", err)
	case !svid.ID.MemberOf(td):
		return nil, fmt.Errorf("%w: SPIRE has the trust domain %q, but this cluster has %q. A migration requires the "+
			"same trust domain. To trust a different one, use federation (docs/access/federation.md)",
			identity.ErrInvalid, svid.ID.TrustDomain().Name(), td.Name())
	case svid.ID != s.ownID():
		return bad("the SVID from SPIRE has the wrong ID (%s)", svid.ID)
	case s.cfg.Now().After(svid.Certificates[0].NotAfter):
		return bad("the SVID from SPIRE expired at %s", svid.Certificates[0].NotAfter.UTC().Format(time.RFC3339))
	}
	roots, err := x509bundle.Parse(s.cfg.TrustDomain, req.Bundle)
	if err != nil {
		return bad("reading the bundle of the SVID from SPIRE: %v", err)
	}
	for _, root := range roots.X509Authorities() {
		s.addRoot(m, root, false)
	}
	if len(m.Roots) == 0 {
		return bad("the trust bundle that came with the SVID contains no SPIRE root certificate whose key and name " +
			"are supported. Use the bundle that the SPIRE server wrote when it minted the SVID")
	}
	cert := &tls.Certificate{PrivateKey: svid.PrivateKey}
	for _, c := range svid.Certificates {
		cert.Certificate = append(cert.Certificate, c.Raw)
	}
	return cert, nil
}

// FinishMigration drops SPIRE's keys. With force, it also follows an abort, and then ends the refusal of SPIRE's IDs.
func (s *Service) FinishMigration(ctx context.Context, req *adminv1.EndMigrationRequest) (*adminv1.Migration, error) {
	old := s.cfg.Store.Migration()
	switch {
	case old != nil && old.Phase == identity.MigrationFinished:
		return s.status(old, nil, nil, s.cfg.Now()), nil
	case old != nil && req.Force:
		return s.end(ctx, old, identity.MigrationFinished, req.DryRun)
	case !old.Active():
		return nil, errNotActive
	}
	now, err := s.cfg.KnownTime(ctx)
	if err != nil {
		return nil, err
	}
	m, u, err := s.readUsage(ctx, old)
	if err != nil {
		return nil, fmt.Errorf("%w: cannot check whether SPIRE is still in use: %s. If SPIRE is permanently shut "+
			"down, use --force",
			identity.ErrPrecondition, reason(err))
	}
	waits := finishWaits(m, u, now)
	if len(waits) == 0 {
		return s.end(ctx, m, identity.MigrationFinished, req.DryRun)
	}
	if !req.DryRun && !sameRecord(old, m) { // the wait for its last SVID may begin now
		if err := s.put(ctx, m); err != nil {
			return nil, err
		}
	}
	return nil, fmt.Errorf("%w: workloads may still need SPIRE's keys: %s", identity.ErrPrecondition,
		strings.Join(waits, "; "))
}

var errNotActive = fmt.Errorf("%w: no migration is under way. To see the last one, run: `countersign migrate spire "+
	"status`",
	identity.ErrPrecondition)

// AbortMigration drops SPIRE's keys once no workload gets its bundle from this cluster. Our SVIDs stay valid for
// SPIRE's workloads, because SPIRE keeps our keys.
func (s *Service) AbortMigration(ctx context.Context, req *adminv1.EndMigrationRequest) (*adminv1.Migration, error) {
	m := s.cfg.Store.Migration()
	switch {
	case m != nil && m.Phase == identity.MigrationAborted:
		return s.status(m, nil, nil, s.cfg.Now()), nil
	case !m.Active():
		return nil, errNotActive
	}
	if !req.Force {
		waits, err := s.abortWaits(ctx)
		if err != nil {
			return nil, err
		}
		if len(waits) > 0 {
			return nil, fmt.Errorf("%w: the migration was not aborted, because this cluster's workloads would stop "+
				"trusting SPIRE's workloads: %s. Use --force only if nothing in that list needs SPIRE's keys",
				identity.ErrPrecondition, strings.Join(waits, "; "))
		}
	}
	return s.end(ctx, m, identity.MigrationAborted, req.DryRun)
}

// abortWaits names all that may still get its bundle from this cluster. Sidecars have no records as agents have, but
// one that runs holds a valid SVID, whose expiry is in a member's ledger.
func (s *Service) abortWaits(ctx context.Context) (waits []string, err error) {
	var until time.Time
	var accounts, silent []string
	for _, a := range s.cfg.Store.Authorities() {
		if a.Kind != identity.AuthorityX509 || !a.State.Vouched() {
			continue
		}
		began := s.cfg.Now()
		c := s.cfg.Census(ctx, a.Kind, a.ID)
		for _, r := range c.Reports {
			until = times.Later(until, r.Until)
			if !r.Since.IsZero() { // what was signed before then is unknown
				until = times.Later(until, r.Since.Add(max(identity.MaxX509TTL, c.LongestACME)))
			}
		}
		uses, unanswered := s.cfg.ACME(ctx, a.ID, began)
		for _, u := range uses {
			accounts = append(accounts, u.Account)
		}
		silent = slices.AppendSeq(append(silent, unanswered...), maps.Keys(c.Failed))
	}
	now, err := s.cfg.KnownTime(ctx) // a clock that is ahead would take SVIDs for expired
	if err != nil {
		return nil, err
	}
	if agents := s.cfg.Agents(); len(agents) > 0 {
		waits = append(waits, fmt.Sprintf("this cluster has %s, such as %s (move each node back to SPIRE, then use "+
			"\"countersign agent evict ID\")", prose.Count(len(agents), "agent", "agents"), agents[0].ID))
	}
	if len(accounts) > 0 {
		waits = append(waits, fmt.Sprintf("ACME clients have valid certificates, such as those of account %s (move "+
			"them back, then use \"countersign acme account delete NAME\")", slices.Min(accounts)))
	}
	if until.Sub(now) > livesvids.AnswerTime { // a ledger also counts an SVID for an agent, but only for this long
		waits = append(waits, "SVIDs of sidecars, pod certificates, x509 mint or logins may be valid until "+
			until.UTC().Format(time.RFC3339)+" (move those pods back to SPIRE, and wait)")
	}
	if len(silent) > 0 {
		waits = append(waits, fmt.Sprintf("member %s has not reported which SVIDs it signed (see \"countersign "+
			"cluster status\")",
			slices.Min(silent)))
	}
	return waits, nil
}

// end is a single write.
func (s *Service) end(ctx context.Context, old *identity.Migration, phase identity.MigrationPhase,
	dryRun bool) (*adminv1.Migration, error) {
	m, now := *old, s.cfg.Now()
	m.Phase, m.EndedAt, m.Roots, m.JWT = phase, now.UTC(), nil, nil
	out := s.status(&m, nil, nil, now)
	if out.DryRun = dryRun; dryRun {
		return out, nil
	}
	return out, s.put(ctx, &m)
}
