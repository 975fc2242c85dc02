package effects

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/manifest"
	"countersign.io/countersign/server/change/view"
)

// This file refuses a change that grants access, lifts a deny or a guard, or drops an expiry as a side effect. A
// warning would come too late, because a secret that was read cannot be taken back. What a change plainly asks for is
// never refused here, and neither is a change that only takes access away: those must work during an incident. Package
// accessmodel tests both directions.

// Refuse adds a warning that stops the change unless the caller accepts its name. The text must say what would open,
// and how to make the change safely.
func (r *Report) Refuse(name warning.Name, format string, args ...any) {
	r.WarnOrRefuse(true, name, format, args...)
}

// WarnOrRefuse is Refuse if the condition holds, and otherwise adds the text as a warning of the kind Widens.
func (r *Report) WarnOrRefuse(refuses bool, name warning.Name, format string, args ...any) {
	r.add(Warning{Kind: Widens, Name: name, Text: sentence(format, args...), Refuses: refuses})
}

// Stops reports whether the warning stops a change that is not strict.
func (w Warning) Stops() bool { return w.Refuses && w.Blocks() }

// Accept marks the warnings with these names as accepted.
func (r *Report) Accept(names []string) {
	for i, w := range r.Warnings {
		r.Warnings[i].Accepted = w.Accepted || slices.Contains(names, string(w.Name))
	}
}

// AcceptedSideEffects returns what the audit record of the change says about the refusals that were overridden.
func (r *Report) AcceptedSideEffects() audit.Details {
	var names []string
	for _, w := range r.Warnings {
		if w.Refuses && w.Accepted && !w.Inherited && !slices.Contains(names, string(w.Name)) {
			names = append(names, string(w.Name))
		}
	}
	if len(names) == 0 {
		return nil
	}
	return audit.Details{{Key: "accepted", Value: strings.Join(names, ",")}}
}

// Decide marks the warnings that the caller accepts, and returns the refusal if a side effect remains. Commit calls it.
// A change that takes another path calls it before its write, also in a dry run.
//
// The changes that members make by themselves are never refused, because nobody could accept them. Members that could
// not register their own Kubernetes cluster would never become ready.
func (r *Report) Decide(ctx context.Context) error {
	r.Accept(callmeta.Accepted(ctx))

	var texts, names []string
	for _, w := range r.Warnings {
		if !w.Stops() {
			continue
		}
		texts = append(texts, w.Text)
		if !slices.Contains(names, string(w.Name)) {
			names = append(names, string(w.Name))
		}
	}
	if len(texts) == 0 || authn.ByMember(ctx) {
		if details := r.AcceptedSideEffects(); details != nil {
			rpc.About(ctx, "", details...)
		}
		return nil
	}

	return fmt.Errorf("%w: %w: %s. To make the change anyway, %s", identity.ErrPrecondition,
		errcode.ErrSideEffect, strings.Join(texts, ". Also, "), howToAccept(ctx, names))
}

func howToAccept(ctx context.Context, names []string) string {
	list := strings.Join(names, ",")
	switch callmeta.AcceptsBy(ctx) {
	case callmeta.ByFlag:
		return "repeat the command with --accept " + list
	case callmeta.ByAnnotation:
		return fmt.Sprintf("give the resource the annotation \"%s: %s\"", callmeta.AcceptAnnotation, list)
	}
	return fmt.Sprintf("write the record in a file with \"accept: [%s]\", and use \"countersign apply -f FILE\". A "+
		"program can send the gRPC metadata \"%s: %[1]s\" instead", list, callmeta.AcceptHeader)
}

// limit is a field without which a record would give more.
type limit struct {
	name   warning.Name
	field  string // equal for the limits that replace each other
	value  string // "" if the record needs no such limit
	effect string // what happens without it, and how to keep it
}

// limitsOf declares the limits of each kind. It returns those that a record has, and those that it does not need.
func (p *plan) limitsOf(record any) (all []limit) {
	expiry := func(at time.Time, needed bool) {
		l := limit{name: warning.ExpiryExtended, field: "expiry"}
		if needed && at.After(p.now) {
			l.value, l.effect = date(at), "it never expires. To keep the expiry, set expires_at"
		}
		if !needed || !at.IsZero() {
			all = append(all, l)
		}
	}
	scope := func(role identity.AdminRole, keep string) {
		if _, name := role.Split(); name != "" || role == "" {
			all = append(all, limit{warning.RoleRaised, "scope", name,
				"its role applies to the whole trust domain. To keep the scope, " + fmt.Sprintf(keep, name)})
		}
	}

	switch r := record.(type) {
	case *identity.Entry:
		expiry(r.ExpiresAt, true)
		scope(r.Power(), "set admin_scope to %s")
	case *identity.Intention:
		expiry(r.ExpiresAt, r.Action == identity.Allow && !r.Shadow)
	case *identity.RoleBinding:
		scope(r.Power(), "add --scope %s (scope in a file)")
	case *secret.Policy:
		if r.Guarded {
			all = append(all, limit{warning.GuardRemoved, "guard", "over " + r.Prefix,
				"operators may get its secrets. To keep the guard, add --guarded (guarded: true in a file)"})
		}
	case *identity.Provider:
		for _, condition := range r.Require {
			claim, _, _ := strings.Cut(condition, "=")
			all = append(all, limit{warning.AnyTenant, "required claim " + prose.Escape(claim), prose.Escape(condition),
				"other tenants' tokens may be accepted. To keep it, repeat it with --require (require in a file)"})
		}
	}
	return all
}

// refuseDroppedLimits refuses a replacement that leaves out a limit of the old record. Another value is asked for.
//
// A file replaces a record without regard to what that says, and so does a call without a revision. A command that
// updates single fields sends the revision that it has read, and a resource states its records in full, so those ask
// for each difference.
func (p *plan) refuseDroppedLimits(c view.Change) {
	if c.Old == nil || c.New == nil || manifest.KindOf(c.New) == nil || byController(c) ||
		(!p.whole && manifest.Revision(c.New) != 0) {
		return
	}
	if old, next, ok := view.As[identity.Provider](c); ok && old.Issuer != next.Issuer {
		return // another issuer has other claims
	}

	kept := p.limitsOf(c.New)
	for _, l := range p.limitsOf(c.Old) {
		if l.value != "" && !slices.ContainsFunc(kept, func(k limit) bool { return k.field == l.field }) {
			p.Warnings = slices.DeleteFunc(p.Warnings, func(w Warning) bool { return w.Name == l.name && !w.Refuses })
			p.Refuse(l.name, "the new version of this record leaves out the %s (%s), so %s", l.field, l.value, l.effect)
		}
	}
}

// judgeForController finds only the side effects of a controller's change, because nobody reads its warnings.
func (p *plan) judgeForController(c view.Change) Report {
	old, e, _ := view.As[identity.Entry](c)
	Examine(&p.Report, old, e, p.examineCrossing)
	p.refuseEscapes(c)
	p.judgeStranding(c)
	return p.Report
}
