package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
)

// The members refuse a change that would open access as a side effect, unless the resource accepts that by an
// annotation. A refused resource must gain nothing. But what its edit takes away must still go, or a refusal would keep
// access alive that its author believes to be gone.

// acceptedBy returns the names in a resource's annotation. It leaves out other words, which accept nothing, and which
// could make a call's metadata invalid.
func acceptedBy(o metav1.Object) (names []string) {
	for name := range strings.SplitSeq(o.GetAnnotations()[callmeta.AcceptAnnotation], ",") {
		name = strings.TrimSpace(name)
		if slices.Contains(warning.Names(), warning.Name(name)) && !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	return names
}

// accepting returns the context for the changes of a resource with these accepted names.
func accepting(ctx context.Context, names []string) context.Context {
	return callmeta.Accept(ctx, callmeta.ByAnnotation, names...)
}

func isSideEffect(err error) bool { return errors.Is(err, errcode.ErrSideEffect) }

// tryAll returns the members' refusal of any of the writes for a side effect, so that none of them is made. Other
// refusals are left to the write itself. A single write needs no trial.
func (w *entryWriter) tryAll(ctx context.Context, writes []*adminv1.Entry) error {
	if len(writes) < 2 {
		return nil
	}
	for _, e := range writes {
		if err := w.try(ctx, e); err != nil {
			return err
		}
	}
	return nil
}

// try returns an error if the members would refuse the write for a side effect, or cannot be asked.
func (w *entryWriter) try(ctx context.Context, e *adminv1.Entry) error {
	preview := w.cfg.Preview.UpdateEntry
	if e.Id == "" {
		preview = w.cfg.Preview.CreateEntry
	}
	_, err := preview(ctx, e)
	if err = api.FromStatus(err); isSideEffect(err) || errors.Is(err, identity.ErrUnavailable) {
		return fmt.Errorf("checking the entries: %w", err)
	}
	return nil
}

// withdraw reduces the stored entries of a refused resource to what it still wants. An entry stays as it is if even its
// withdrawal is refused, because the workloads' other IDs would then get what its ID is denied.
func (w *entryWriter) withdraw(ctx context.Context, have []*identity.Entry, want []*adminv1.Entry) error {
	var errs []error
	for _, h := range have {
		kept := cmp.Or(stillWanted(h, want), tombstone(h, want))
		if kept != nil && same(api.EntryToWire(h), kept) {
			continue
		}
		if kept != nil {
			err := w.update(ctx, kept)
			if isSideEffect(err) && len(kept.Selectors) > len(h.Selectors) && stillWanted(h, want) != nil {
				// The pods that the narrower entry leaves out need a withdrawn one, so there must be two.
				kept.Id = ""
				if err = w.create(ctx, kept); err == nil {
					err = w.retire(ctx, h)
				}
			}
			if isSideEffect(err) {
				continue
			}
			if err == nil || errors.Is(err, identity.ErrUnavailable) {
				errs = append(errs, err)
				continue
			}
		}
		if err := w.retire(ctx, h); !isSideEffect(err) {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// retire deletes an entry. If the members refuse that, because its pods would escape a deny under the default ID, it
// leaves a placeholder, which gives them neither ID. It then still returns the refusal, so that it is called again.
func (w *entryWriter) retire(ctx context.Context, e *identity.Entry) error {
	refusal := w.remove(ctx, e.ID)
	if !isSideEffect(refusal) || !isLive(e) {
		return refusal
	}

	placeholder := tombstone(e, nil)
	placeholder.Hint = placeholderHint
	if err := w.update(ctx, placeholder); err != nil && !isSideEffect(err) {
		return err
	}
	return refusal
}

// stillWanted returns the part of a stored entry that one of the wanted entries gives too, or nil. Its pods keep their
// default ID as before, because losing that may be the side effect.
func stillWanted(stored *identity.Entry, want []*adminv1.Entry) *adminv1.Entry {
	have := api.EntryToWire(stored)
	for _, e := range want {
		if e.SpiffeId != have.SpiffeId || !isNested(have.Selectors, e.Selectors) {
			continue
		}

		kept := proto.CloneOf(have)
		if len(have.Selectors) < len(e.Selectors) {
			kept.Selectors = e.Selectors
		}
		kept.DnsNames, kept.IpAddresses = inBoth(have.DnsNames, e.DnsNames), inBoth(have.IpAddresses, e.IpAddresses)
		kept.FederatesWith = inBoth(have.FederatesWith, e.FederatesWith)
		if have.CommonName != e.CommonName {
			kept.CommonName = ""
		}
		kept.AllowChosenNames = have.AllowChosenNames && (kept.CommonName != "" || len(kept.IpAddresses) > 0)
		return kept
	}
	return nil
}

// tombstone returns a form of a stored entry that matches no pod, or nil if the resource still has the entry's ID. The
// members refuse a new ID by comparing it with the stored one. If the entry were deleted, the next attempt would be a
// plain creation, and would pass.
func tombstone(stored *identity.Entry, want []*adminv1.Entry) *adminv1.Entry {
	if slices.ContainsFunc(want, func(e *adminv1.Entry) bool { return e.SpiffeId == stored.SPIFFEID }) {
		return nil
	}

	selectors := api.SelectorsToWire(identity.SortSelectors(append(podSelectors(stored), identity.Withdrawn)))
	return &adminv1.Entry{
		Id: stored.ID, SpiffeId: stored.SPIFFEID, Selectors: selectors, ManagedBy: stored.ManagedBy,
		KeepDefault: stored.KeepDefault,
	}
}

// podSelectors returns the selectors of an entry, or those that a tombstone had before.
func podSelectors(e *identity.Entry) []identity.Selector {
	return slices.DeleteFunc(slices.Clone(e.Selectors), func(s identity.Selector) bool {
		return s == identity.Withdrawn
	})
}

// isLive reports whether an entry is not a tombstone.
func isLive(e *identity.Entry) bool { return !slices.Contains(e.Selectors, identity.Withdrawn) }

// withdrawnFrom returns a stored registration without what a refused one takes away. It has the refused one's keys and
// ways of verifying, because replacing those is how a stolen key is withdrawn.
func withdrawnFrom(have, want *adminv1.KubeCluster) *adminv1.KubeCluster {
	kept := proto.CloneOf(want)
	kept.Audience, kept.AgentAccounts = have.Audience, inBoth(have.AgentAccounts, want.AgentAccounts)
	kept.OtherIssuers = inBoth(want.OtherIssuers, append([]string{have.Issuer}, have.OtherIssuers...))
	if !want.NoDefaultId {
		kept.DefaultId, kept.NoDefaultId = have.DefaultId, have.NoDefaultId
	}
	return kept
}

// inBoth returns the elements of a that b has too.
func inBoth(a, b []string) []string {
	return slices.DeleteFunc(slices.Clone(a), func(x string) bool { return !slices.Contains(b, x) })
}
