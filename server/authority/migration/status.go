package migration

import (
	"cmp"
	"context"
	"crypto/x509"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// GetMigration asks SPIRE from this member, so that the answer is current and needs no leader.
func (s *Service) GetMigration(ctx context.Context, req *adminv1.GetMigrationRequest) (*adminv1.Migration, error) {
	stored, now := s.cfg.Store.Migration(), s.cfg.Now()
	if !stored.Active() {
		return s.status(stored, nil, nil, now), nil
	}
	current, ignored, err := s.checkLink(ctx, stored)
	if err != nil {
		return s.status(stored, nil, err, now), nil
	}
	out := s.status(stored, nil, nil, now)
	if !req.GetKeysOnly() {
		m, u, err := s.readUsage(ctx, stored)
		if err != nil {
			return s.status(stored, nil, err, now), nil
		}
		out = s.status(m, u, nil, now)
		out.Notes = append(out.Notes, s.agentNotes(ctx)...)
	}
	out.Notes = append(out.Notes, ignored...)
	if !current {
		out.Ready, out.Problem = false, strings.Join(s.Troubles(), "")
	}
	return out, nil
}

// checkLink fails unless this member can exchange keys with SPIRE. current says that the record has SPIRE's keys, and
// SPIRE has ours. ignored says which keys of SPIRE are skipped. Its cost does not depend on SPIRE's size.
func (s *Service) checkLink(ctx context.Context,
	stored *identity.Migration) (current bool, ignored []string, err error) {
	theirs, err := s.readBundle(ctx, stored)
	if err != nil {
		return false, nil, err
	}
	m, missing, err := s.merge(stored, theirs)
	if err != nil {
		return false, nil, err
	}
	if err := s.asAdmin(ctx, stored, func(c *spire) error { return c.checkAdmin(ctx) }); err != nil {
		return false, nil, err
	}
	return len(missing) == 0 && sameRecord(stored, m), theirs.ignored, nil
}

// status describes a record. u is nil if there is a problem, or if SPIRE was not asked what uses it.
func (s *Service) status(m *identity.Migration, u *usage, problem error, now time.Time) *adminv1.Migration {
	if m == nil {
		return &adminv1.Migration{Phase: "none"}
	}
	out := &adminv1.Migration{
		Phase: string(m.Phase), Address: m.Address, StartedAt: api.TimeToWire(m.StartedAt),
		EndedAt: api.TimeToWire(m.EndedAt), SpireKeys: spireKeys(m), Notes: s.taintNotes(m),
	}
	inUse, synced := map[string]bool{}, true
	for _, k := range s.toGive() {
		i := m.GivenIndex(k.der)
		inUse[k.Digest], synced = true, synced && i >= 0 && m.Given[i].Synced
	}
	for _, k := range m.Given {
		state := "syncing"
		if !inUse[k.Digest] || !m.Active() {
			state = "left"
		} else if k.Synced {
			state = "synced"
		}
		out.GivenKeys = append(out.GivenKeys, &adminv1.Migration_Key{
			Kind: string(k.Kind), Id: k.ID, NotAfter: api.TimeToWire(k.NotAfter), State: state,
		})
	}
	if !m.Active() {
		return out
	}
	if held := m.HeldBack(); len(held) > 0 {
		out.Notes = append(out.Notes, heldBack(held)+". To change that, "+publishHeldBack)
	}
	if note := s.otherJWTAlgorithm(m); note != "" {
		out.Notes = append(out.Notes, note+". Before you move a node, "+matchJWTAlgorithm)
	}
	out.RefusedIds = slices.Concat(m.EntryAdmins, m.ConfiguredAdmins)
	if problem != nil {
		out.Problem, out.FinishWaitsFor = reason(problem), []string{"cannot check whether SPIRE is still in use"}
		return out
	}
	if out.Ready = synced; u == nil {
		out.FinishWaitsFor = []string{"SPIRE was not checked for remaining agents and entries"}
		return out
	}
	out.SpireAgentCount, out.SpireAgents = uint32(u.agents), u.named
	out.SvidsValidUntil, out.FinishWaitsFor = api.TimeToWire(validUntil(m)), finishWaits(m, u, now)
	return out
}

func spireKeys(m *identity.Migration) (keys []*adminv1.Migration_Key) {
	for _, r := range m.Roots {
		if cert, err := x509.ParseCertificate(r.Cert); err == nil {
			key := &adminv1.Migration_Key{
				Kind: string(identity.AuthorityX509), Id: hex.EncodeToString(cert.SubjectKeyId),
				NotAfter: api.TimeToWire(cert.NotAfter), State: "trusted",
			}
			if r.Tainted {
				key.State = "tainted"
			}
			keys = append(keys, key)
		}
	}
	for _, k := range m.JWT {
		keys = append(keys, &adminv1.Migration_Key{
			Kind: string(identity.AuthorityJWT), Id: k.ID, NotAfter: api.TimeToWire(k.NotAfter), State: "trusted",
		})
	}
	return keys
}

// validUntil returns when the last SVID from SPIRE's agents expires; zero: they may still get new ones.
func validUntil(m *identity.Migration) time.Time {
	if m.UnusedSince.IsZero() {
		return time.Time{}
	}
	var longestRoot time.Duration // SPIRE shortens an SVID that would outlive its authority
	for _, r := range m.Roots {
		if cert, err := x509.ParseCertificate(r.Cert); err == nil {
			longestRoot = max(longestRoot, cert.NotAfter.Sub(cert.NotBefore))
		}
	}
	return m.UnusedSince.Add(min(m.LongestTTL, longestRoot))
}

// finishWaits returns why SPIRE's keys must stay.
func finishWaits(m *identity.Migration, u *usage, now time.Time) (waits []string) {
	if u.agents > 0 {
		waits = append(waits, fmt.Sprintf("SPIRE still has %s, such as %s (move each node, then use \"spire-server "+
			"agent evict\" or let its agent expire)", prose.Count(u.agents, "agent", "agents"), u.named[0]))
	}
	if u.downstreams > 0 {
		waits = append(waits, fmt.Sprintf("SPIRE still has %s (delete each once its nested server has no agents)",
			prose.Count(u.downstreams, "downstream entry", "downstream entries")))
	}
	if until := validUntil(m); now.Before(until) {
		waits = append(waits, "SPIRE's last SVIDs may be valid until "+until.UTC().Format(time.RFC3339))
	}
	return waits
}

// agentNotes names our agents whose workloads may lack SPIRE's keys.
func (s *Service) agentNotes(ctx context.Context) (notes []string) {
	var other, behind []string
	sequence := s.cfg.Store.Bundle().Sequence
	for id, p := range s.cfg.Census(ctx, identity.AuthorityX509, "").Parties {
		if p.Connected && p.Version != "" && p.Version != s.cfg.Version {
			other = append(other, id)
		} else if p.Connected && p.Sequence > 0 && p.Sequence < sequence {
			behind = append(behind, id)
		}
	}
	if len(other) > 0 {
		notes = append(notes, fmt.Sprintf("%s a different version than this member, such as %s. Agents that are too "+
			"old to support migration do not give SPIRE's keys to their workloads",
			prose.Count(len(other), "agent runs", "agents run"), slices.Min(other)))
	}
	if len(behind) > 0 {
		notes = append(notes, fmt.Sprintf("%s not acknowledged the current bundle yet, such as %s",
			prose.Count(len(behind), "agent has", "agents have"), slices.Min(behind)))
	}
	return notes
}

// taintNotes warns of each tainted authority that SPIRE still trusts.
func (s *Service) taintNotes(m *identity.Migration) (notes []string) {
	for _, a := range s.cfg.Store.Authorities() {
		given := func(k identity.GivenKey) bool { return k.ID == a.ID && s.cfg.Now().Before(k.NotAfter) }
		if m.Phase != identity.MigrationFinished && !a.TaintedAt.IsZero() && slices.ContainsFunc(m.Given, given) {
			notes = append(notes, fmt.Sprintf("authority %s was tainted here, but SPIRE trusts it until it expires. "+
				"If its key has leaked, see \"A leaked key\" in docs/migrate/from-spire.md", a.ID))
		}
	}
	return notes
}

// Examine is the part of countersign check.
func (s *Service) Examine(ctx context.Context, x *checks.Report) {
	m := s.cfg.Store.Migration()
	if m == nil {
		return
	}
	add := func(severity, what, todo string) {
		x.Put(finding.Finding{
			Severity: severity,
			Subject:  place.General("SPIRE at " + m.Address),
			Problem:  what,
			Remedy:   todo,
			Command:  "countersign migrate spire status",
		})
	}
	for _, note := range s.taintNotes(m) {
		severity := checks.Warning
		if m.Active() { // its key can add a root, which the leader would follow
			severity = checks.Error
		}
		add(severity, note, "shut SPIRE down, or finish the migration, as soon as you can")
	}
	if !m.Active() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, s.examineTime)
	defer cancel()
	if held := m.HeldBack(); len(held) > 0 {
		add(checks.Warning, heldBack(held), publishHeldBack)
	}
	if note := s.otherJWTAlgorithm(m); note != "" {
		add(checks.Warning, note, matchJWTAlgorithm)
	}
	_, ignored, err := s.checkLink(ctx, m)
	for _, note := range ignored {
		add(checks.Warning, note,
			"do not let SPIRE sign with such a key, because workloads here would reject its SVIDs")
	}
	if err != nil {
		add(checks.Warning, "cannot exchange keys with SPIRE, so calls will fail after SPIRE's next rotation: "+
			reason(err),
			"restore the connection to SPIRE. If SPIRE is permanently shut down, finish the migration with --force")
		return
	}
	add(checks.Notice, "a migration is under way, so workloads also trust SVIDs that SPIRE signs",
		"finish the migration once all nodes have moved")
}

const publishHeldBack = "make sure that every such program accepts ML-DSA keys (docs/reference/federation.md), and " +
	"repeat \"countersign migrate spire start\" with --publish-ml-dsa"

func heldBack(keys []string) string {
	return fmt.Sprintf("this cluster holds %s of SPIRE back from JWKS and bundle maps, so programs that read those "+
		"cannot verify SVIDs that are signed with ML-DSA", prose.Count(len(keys), "ML-DSA key", "ML-DSA keys"))
}

const matchJWTAlgorithm = "make sure that your services accept both algorithms, or change this cluster's to " +
	"SPIRE's (docs/operate/algorithms.md)"

// otherJWTAlgorithm describes our tokens' algorithm if none of SPIRE's keys has it, and otherwise returns "". The
// import cannot know this, because SPIRE's default depends on its release.
func (s *Service) otherJWTAlgorithm(m *identity.Migration) string {
	ours, theirs := s.active(identity.AuthorityJWT).Algorithm().JWT(), ""
	for _, k := range m.JWT {
		algorithm := identity.AlgorithmOfPKIX(k.PublicKey)
		if theirs = cmp.Or(algorithm.JWT(), string(algorithm)); theirs == ours {
			return ""
		}
	}
	if ours == "" || theirs == "" {
		return ""
	}
	return fmt.Sprintf("SPIRE signs JWT-SVIDs with %s, but this cluster signs them with %s. A service that allows "+
		"only SPIRE's algorithm rejects the tokens of moved nodes", theirs, ours)
}

// reason returns an error's text without the name of its kind.
func reason(err error) string {
	return strings.TrimPrefix(checks.Reason(err), identity.ErrPrecondition.Error()+": ")
}
