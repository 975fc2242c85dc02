package effects

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/view"
)

// This file refuses a change that grants access, lifts a deny or a guard, or drops an expiry as a side effect. A
// warning would come too late, because a secret that was read cannot be taken back. What a change plainly asks for is
// never refused here, and neither is a change that only takes access away: those must work during an incident.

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

// replacesUnseen reports whether a record with this revision takes the place of the stored one without regard to what
// that says, as one in a file does. What it leaves out is then dropped as a side effect. A command that updates single
// fields sends the revision that it has read, so each difference is one that it asked for. A controller
// restores what its resource says.
func (p *plan) replacesUnseen(revision uint64, managedBy string) bool {
	return (p.whole || revision == 0) && !identity.ByController(managedBy)
}

// judgeForController finds only the side effects of a controller's change, because nobody reads its warnings. A
// resource states its records in full, so what it leaves out is no side effect.
func (p *plan) judgeForController(c view.Change) Report {
	if old, e, _ := view.As[identity.Entry](c); e != nil {
		p.onlyRefusals = true
		p.judgeNewID(old, e)
		p.compareDefaults(old, e)
		p.compareDefaultAccess(old, e)
		Examine(&p.Report, old, e, p.examineCrossing)
	}
	p.judgeStranding(c)
	return p.Report
}
