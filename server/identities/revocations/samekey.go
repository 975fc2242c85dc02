package revocations

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/store/txn"
)

// An agent asks for all X.509-SVIDs of a workload with one key, and certificates are public. So whoever has stolen the
// key of one ID can use the certificates of the others. After a revocation is written, each other certificate with one
// of its keys, a sibling, is revoked by its serial number. Proxies of every release enforce such a record, and it
// neither blocks the sibling's ID nor affects that ID's other holders.

const (
	// maxSiblings leaves most of revocation.Max to later revocations.
	maxSiblings = 10_000
	// sameRequest is how far apart the audit records of one request may be.
	sameRequest = time.Second
	// siblingWriters lets the writes share the log's syncs.
	siblingWriters = 32
	// maxListedInAudit keeps the call's audit record short. The list of revocations has all siblings.
	maxListedInAudit = 16
	// acmeAccount begins the workload in the audit record of an ACME certificate.
	acmeAccount = "acme:account:"
)

// certificate is what an audit record says about an X.509-SVID.
type certificate struct {
	serial, id       string
	key              string // empty if the stored record does not name it
	member, workload string // see workloadKey
	issued, expires  time.Time
	revision         uint64
}

// certificateOf returns false for a record that is not of a workload's X.509-SVID.
func certificateOf(e *audit.Record) (certificate, bool) {
	return certificate{
		serial: e.Serial, id: e.Subjects[0], key: e.Details.Get(audit.PublicKeyDetail), member: e.Member,
		workload: workloadKey(e), issued: e.Time, expires: e.NotAfter, revision: e.Revision,
	}, e.Action == audit.IssueX509 || e.Action == audit.MintX509
}

// cameWith reports whether one request of a workload has got both certificates, which then have one key.
func (c certificate) cameWith(other certificate) bool {
	return c.workload != "" && c.workload == other.workload && c.member == other.member && c.id != other.id &&
		c.issued.Sub(other.issued).Abs() <= sameRequest
}

// sibling is a certificate that has the key of a revoked one.
type sibling struct {
	certificate
	sameWorkload bool
}

// leakedKeys are the certificates that a revocation covers. The zero value has none.
type leakedKeys struct {
	byKey, byWorkload map[string][]certificate
	first             time.Time
	count             int
	chosen            bool // one of them was minted, or ordered by ACME
}

func (l *leakedKeys) add(e *audit.Record) {
	c, ok := certificateOf(e)
	if !ok || l.count == maxServed {
		return
	}
	if l.count == 0 {
		l.byKey, l.byWorkload, l.first = map[string][]certificate{}, map[string][]certificate{}, c.issued
	}
	l.count++
	l.chosen = l.chosen || e.Action == audit.MintX509 || strings.Contains(c.workload, acmeAccount)
	l.first = times.Earlier(l.first, c.issued)
	if c.key != "" {
		l.byKey[c.key] = append(l.byKey[c.key], c)
	} else {
		l.byWorkload[c.workload] = append(l.byWorkload[c.workload], c)
	}
}

// siblingOf returns false unless the certificate has a leaked key, and can still be used at now. An expired one can, in
// an open connection, but counts only if it is as old as a revoked one.
func (l *leakedKeys) siblingOf(c certificate, now time.Time) (sibling, bool) {
	if slices.ContainsFunc(l.byWorkload[c.workload], c.cameWith) {
		return sibling{c, true}, true
	}
	same := l.byKey[c.key]
	usable := c.expires.After(now) || slices.ContainsFunc(same, c.cameWith)
	ofWorkload := func(other certificate) bool { return c.workload != "" && c.workload == other.workload }
	return sibling{c, slices.ContainsFunc(same, ofWorkload)}, len(same) > 0 && usable
}

// mayHaveSiblings is false for an agent's revocation, which covers all IDs of its workloads, and for a person's.
func mayHaveSiblings(r *revocation.Record) bool { return kindOf(r) == ofSerial || kindOf(r) == ofID }

// siblings returns those of a revocation that were not revoked yet, and what the search may have missed. With
// revokeSiblings, it revokes each as soon as it arrives, because the rest of the search may take minutes, and returns
// the first error of those writes. A revocation that is repeated after a crash catches up on them.
func (s *Service) siblings(ctx context.Context, r *revocation.Record, h *history,
	action siblingAction) (_ []sibling, gaps []string, writeErr error) {
	if !mayHaveSiblings(r) || h.leaked.count == 0 {
		return nil, nil, nil
	}

	var writers errgroup.Group
	writers.SetLimit(siblingWriters)
	revoke := func(c sibling, listInAudit bool) {
		writers.Go(func() error {
			err := s.revokeSibling(effects.AfterVerdict(txn.Require(ctx, nil)), r, c)
			if err == nil && listInAudit {
				rpc.About(ctx, c.serial)
			}
			return err
		})
	}

	found := map[string]sibling{}
	queries, also := siblingQueries(r, h)
	// This is the last search that the siblings need, so it leaves only the time for the last writes.
	gaps = s.cfg.Logs.SearchWithin(ctx, timeLeft(ctx)/5*4, also, func(e *audit.Record) {
		c, ok := certificateOf(e)
		_, known := found[c.serial]
		if !ok || known || c.serial == r.Key() || c.id == r.Key() || len(found) == maxSiblings {
			return
		}
		if match, ok := h.leaked.siblingOf(c, r.CreatedAt); ok && !s.isRevoked(c) {
			found[c.serial] = match
			if action == revokeSiblings {
				revoke(match, len(found) <= maxListedInAudit)
			}
		}
	}, queries...)
	if len(found) == maxSiblings || h.leaked.count == maxServed {
		gaps = append(gaps, "too many certificates have the revoked keys")
	}
	return slices.Collect(maps.Values(found)), gaps, writers.Wait()
}

// siblingQueries keeps the search short for the usual case. Agents and sidecars make a key for each request, so no
// older certificate has it. Whoever mints, or orders by ACME, chooses the key and may have used it before, for a
// certificate that was still valid at the revocation.
func siblingQueries(r *revocation.Record, h *history) (all []*adminv1.AuditQuery, also logsearch.Aliases) {
	from := h.leaked.first.Add(-sameRequest)
	issues, mints := []audit.Action{audit.IssueX509}, []audit.Action{audit.MintX509}

	ordered := query(times.Earlier(from, r.CreatedAt.Add(-identity.MaxACMETTL)), "", issues)
	ordered.Who = acmeAccount
	if len(h.workloads.keys) > 0 {
		ofWorkloads := query(from, "", issues)
		ofWorkloads.Who = h.workloads.filter()
		all = append(all, ofWorkloads)
		ordered.Until = ofWorkloads.Since // that query also finds the later orders, by the alias below
	}
	if !h.leaked.chosen {
		return append(all, query(from, "", mints)), logsearch.Aliases{}
	}
	minted := query(times.Earlier(from, r.CreatedAt.Add(-identity.MaxX509TTL)), "", mints)
	return append(all, ordered, minted), logsearch.Aliases{Who: []string{acmeAccount}}
}

func (s *Service) isRevoked(c certificate) bool {
	if r, ok := s.cfg.State.Revocation(c.serial); ok && !r.Deleted {
		return true
	}
	r, ok := s.cfg.State.Revocation(c.id)
	return ok && !r.Deleted && c.revision < r.LogIndex()
}

// revokeSibling needs no further role for a certificate of the same workload, which loses nothing by it: its agent
// replaces all of its SVIDs as soon as one is revoked. Any other is authorized like a revocation of its own, because
// minting takes no proof of the key. An admin could otherwise mint for a stranger's key, and so revoke that stranger.
func (s *Service) revokeSibling(ctx context.Context, of *revocation.Record, c sibling) error {
	serial, err := revocation.ParseSerial(c.serial)
	if err != nil {
		return err
	}
	now := times.Later(of.CreatedAt, s.cfg.Now()).UTC().Truncate(time.Second)
	next := revocation.Record{
		Serial: serial, ID: c.id, CreatedAt: now, ExpiresAt: times.Later(c.expires, now).Add(revocation.Leeway),
		By: rpc.CallOf(ctx).Name(), Reason: fmt.Sprintf("it has a key that was revoked with %.200s", of.Key()),
	}
	if c.sameWorkload {
		_, err = s.cfg.State.Revoke(ctx, next)
		return err
	}

	_, _, err = write.Commit(ctx, s.cfg.Writes, s.kind(nil), nil, &next)
	if errors.Is(err, identity.ErrDenied) { // the error could name an ID outside the caller's scope
		return errors.New("your role does not cover one of them. Ask an admin with the role security")
	}
	return err
}

// idsOf returns the siblings' SPIFFE IDs, sorted.
func idsOf(siblings []sibling) (ids []string) {
	for _, c := range siblings {
		ids = append(ids, c.id)
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}
