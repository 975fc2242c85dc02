package rpc

import (
	"fmt"
	"slices"
	"strings"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/audit"
)

// intentionSubjects returns whichever of a rule's ID, source and destination a request has.
func intentionSubjects(req any) (out []string) {
	if r, ok := req.(*adminv1.PutIntentionRequest); ok {
		req = r.Intention
	}
	if r, ok := req.(interface{ GetId() string }); ok {
		out = append(out, r.GetId())
	}
	if r, ok := req.(interface {
		GetFrom() string
		GetTo() string
	}); ok {
		out = append(out, pattern(r.GetFrom()), pattern(r.GetTo()))
	}
	return slices.DeleteFunc(out, func(s string) bool { return s == "" })
}

func putIntentionDetails(req any) audit.Details {
	return IntentionDetails(req.(*adminv1.PutIntentionRequest).Intention)
}

// IntentionDetails describes a rule. It omits the values of headers and a path's query: an attempt is recorded before
// a rule with a credential is refused.
func IntentionDetails(r *meshv1.Intention) audit.Details {
	var matches []string
	for _, m := range r.GetHttp() {
		path, _, _ := strings.Cut(m.Path, "?")
		words := []string{m.Method, path}
		for _, h := range m.Headers {
			words = append(words, h.Name)
		}
		matches = append(matches, strings.TrimSpace(strings.Join(words, " ")))
	}
	d := audit.Details{
		{Key: "action", Value: r.GetAction()}, {Key: "ports", Value: strings.Trim(fmt.Sprint(r.GetPorts()), "[]")},
		{Key: "http", Value: strings.Join(matches, ", ")}, {Key: "note", Value: r.GetNote()},
		{Key: "managed_by", Value: r.GetManagedBy()},
	}
	if r.GetShadow() {
		d = append(d, audit.Detail{Key: "shadow", Value: "true"})
	}
	if at := r.GetExpiresAt(); at != nil {
		d = append(d, audit.Detail{Key: "expires_at", Value: at.AsTime().Format(time.RFC3339)})
	}
	return slices.DeleteFunc(d, func(x audit.Detail) bool { return x.Value == "" })
}
