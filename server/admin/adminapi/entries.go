package adminapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/store/txn"
)

// Entries returns the kind of entries. An update requires the new record's Revision, unless that is 0.
func (p Planned) Entries() *write.Kind[identity.Entry] {
	return &write.Kind[identity.Entry]{
		Table: txn.Entry, Key: func(e *identity.Entry) string { return e.ID }, Plan: p.planEntry,
		Revision: func(r *identity.Entry) uint64 { return r.Revision },
		Call: func(old, next *identity.Entry) (string, any) {
			switch {
			case next == nil:
				return adminv1.Admin_DeleteEntry_FullMethodName, &adminv1.NameRequest{Name: old.ID}
			case old == nil:
				return adminv1.Admin_CreateEntry_FullMethodName, api.EntryToWire(next)
			}
			return adminv1.Admin_UpdateEntry_FullMethodName, api.EntryToWire(next)
		},
	}
}

func (p Planned) planEntry(ctx context.Context, r *effects.Report,
	old, next *identity.Entry) (write.Write[identity.Entry], error) {
	state := p.present.cfg.State
	if txn.InTrial(ctx) {
		summarizeEntry(r, old, next)
	}
	if next == nil {
		return write.ByKey[identity.Entry](state.DeleteEntry, old.ID), nil
	}
	now, err := p.CheckEntry(ctx, old, next)
	return func(ctx context.Context) (identity.Entry, error) {
		if old == nil {
			return state.CreateEntry(ctx, now, *next)
		}
		return state.UpdateEntry(ctx, now, *next, next.Revision)
	}, err
}

// CheckEntry validates an entry that replaces old, which may be nil. It returns the time at which to write it.
func (p Planned) CheckEntry(ctx context.Context, old, e *identity.Entry) (time.Time, error) {
	if err := p.after.checkEntry(old, e); err != nil || write.Offline(ctx) {
		return p.present.cfg.Now(), err
	}
	return p.present.cfg.Clock.EntryTime(ctx, e) // it may ask the other members
}

// CreateEntry creates an entry and generates its ID.
func (s *Service) CreateEntry(ctx context.Context, req *adminv1.Entry) (*adminv1.Entry, error) {
	if req.Id != "" {
		return nil, fmt.Errorf("%w: cannot set the ID %q on a new entry. Leave it out, because entry IDs are generated",
			identity.ErrInvalid, req.Id)
	}
	e, err := entryFromWire(req)
	if err != nil {
		return nil, err
	}
	e.ID, e.Revision = newEntryID(s.cfg.Now()), 0
	return s.putEntry(ctx, "creating the entry", "entry created", nil, e)
}

func (s *Service) putEntry(ctx context.Context, doing, done string, old, e *identity.Entry) (*adminv1.Entry, error) {
	kept, warnings, err := write.Commit(ctx, s.cfg.Writes, s.alone().Entries(), old, e)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", doing, err)
	}
	s.cfg.Log.Info(done, "entry", kept.ID, "spiffe_id", kept.SPIFFEID, "selectors", kept.Selectors)
	return s.entryToWire(&kept, warnings), nil
}

// findEntry returns the entry that a call changes.
func (s *Service) findEntry(ctx context.Context, doing, id string) (*identity.Entry, error) {
	old, err := write.Find(ctx, s.cfg.Writes, id, s.cfg.State.Entry)
	if old == nil && err == nil {
		err = missing(doing, "entry", "entries", id)
	}
	return old, err
}

// missing is the answer to a change of something that is not there.
func missing(doing, kind, plural, name string) error {
	return fmt.Errorf("%s %s %q: %w. To list the %s, run: `countersign %s list`",
		doing, kind, name, identity.ErrNotFound, plural, kind)
}

// newEntryID returns an ID that begins with the time, in steps of 64 ms, and ends with 90 random bits. New entries thus
// lie side by side in the state's file, where a batch of them rewrites one page and not one for each.
func newEntryID(now time.Time) string {
	const digits = "234567ABCDEFGHIJKLMNOPQRSTUVWXYZ" // those of newID, sorted
	id := []byte(newID())
	for i, t := 7, uint64(now.UnixMilli())>>6; i >= 0; i, t = i-1, t>>5 {
		id[i] = digits[t%32]
	}
	return string(id)
}

// UpdateEntry replaces an entry.
func (s *Service) UpdateEntry(ctx context.Context, req *adminv1.Entry) (*adminv1.Entry, error) {
	if req.Id == "" {
		return nil, fmt.Errorf("%w: the entry ID is required", identity.ErrInvalid)
	}
	e, err := entryFromWire(req)
	if err != nil {
		return nil, err
	}
	old, err := s.findEntry(ctx, "updating", req.Id)
	if err != nil {
		return nil, err
	}
	e.ManagedBy, e.Revision = cmp.Or(e.ManagedBy, old.ManagedBy), req.Revision // omitting the manager keeps it
	return s.putEntry(ctx, fmt.Sprintf("updating entry %q", req.Id), "entry updated", old, e)
}

// entryToWire adds the planner's warnings, and those that every answer about the entry has.
func (s *Service) entryToWire(e *identity.Entry, warnings []string) *adminv1.Entry {
	out, always := api.EntryToWire(e), s.cfg.Partners.EntryWarnings(e)
	if e.ManagedBy != "" {
		always = append(always, effects.ManagedWarning(e.ManagedBy))
	}
	out.Warnings = warnings
	for _, w := range always {
		if !slices.Contains(warnings, w) {
			out.Warnings = append(out.Warnings, w)
		}
	}
	return out
}

func entryFromWire(req *adminv1.Entry) (*identity.Entry, error) {
	if err := node.CheckSelectors(req.GetSelectors()); err != nil {
		return nil, err
	}
	return api.EntryFromWire(req)
}

// checkEntry validates an entry that replaces old, which may be nil.
func (s *Service) checkEntry(old, e *identity.Entry) error {
	if err := errors.Join(identity.CheckChange(s.cfg.TrustDomain, old, e),
		s.cfg.Access.CheckAdminSelectors(old, e)); err != nil {
		return err
	}
	if err := s.checkFactsAvailable(e); err != nil {
		return err
	}
	if e.Expired(s.cfg.Now()) {
		return fmt.Errorf("%w: the entry's expiry time %s is in the past",
			identity.ErrInvalid, e.ExpiresAt.UTC().Format(time.RFC3339))
	}
	return s.cfg.CA.CheckNames(plainNames(e))
}

// DeleteEntry deletes an entry.
func (s *Service) DeleteEntry(ctx context.Context, req *adminv1.NameRequest) (*adminv1.Empty, error) {
	old, err := s.findEntry(ctx, "deleting", req.Name)
	if err != nil {
		return nil, err
	}
	if _, _, err := write.Commit(ctx, s.cfg.Writes, s.alone().Entries(), old, nil); err != nil {
		return nil, fmt.Errorf("deleting entry %q: %w", req.Name, err)
	}
	s.cfg.Log.Info("entry deleted", "entry", req.Name)
	return &adminv1.Empty{}, nil
}

// GetEntry returns one entry.
func (s *Service) GetEntry(_ context.Context, req *adminv1.NameRequest) (*adminv1.Entry, error) {
	e, ok := s.cfg.State.Entry(req.Name)
	if !ok {
		return nil, fmt.Errorf("%w: entry %q. To list the entries, run: `countersign entry list`",
			identity.ErrNotFound, req.Name)
	}
	return s.entryToWire(e, s.cfg.Planner.EntryWarnings(e)), nil
}

// ListEntries lists entries by ID.
func (s *Service) ListEntries(_ context.Context, req *adminv1.ListRequest) (*adminv1.ListEntriesResponse, error) {
	limit, err := pageSize(req)
	if err != nil {
		return nil, err
	}
	entries, next := s.cfg.State.Entries(req.PageToken, limit)
	resp := &adminv1.ListEntriesResponse{NextPageToken: next}
	for _, e := range entries {
		resp.Entries = append(resp.Entries, api.EntryToWire(e))
	}
	return resp, nil
}

// checkFactsAvailable refuses an entry that names facts in a kube cluster without a kubeconfig. It would never match.
func (s *Service) checkFactsAvailable(e *identity.Entry) error {
	if !e.NamesFacts() {
		return nil
	}
	if k, ok := s.cfg.State.KubeCluster(identity.KubeClusterOf(e.Selectors)); ok && k.Kubeconfig == "" {
		return fmt.Errorf("%w: the entry cannot select pod labels or owners, because Kubernetes cluster %q is "+
			"registered without a kubeconfig. Repeat \"countersign kube add NAME\" with --replace --kubeconfig, or "+
			"remove those selectors", identity.ErrPrecondition, k.Name)
	}
	return nil
}

// plainNames are an entry's names that are the same for every workload.
func plainNames(e *identity.Entry) identity.Issuance {
	plain := identity.Issuance{IPAddresses: e.IPAddresses}
	varies := func(n string) bool { return strings.Contains(n, "{") }
	plain.DNSNames = slices.DeleteFunc(slices.Clone(e.DNSNames), varies)
	// Whether a constraint applies to a common name depends on whether there are DNS names.
	if len(plain.DNSNames) > 0 || len(e.DNSNames) == 0 {
		plain.CommonName = e.FixedCommonName()
	}
	return plain
}
