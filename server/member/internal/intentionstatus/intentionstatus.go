// Package intentionstatus finds the Intention resources that a controller has rejected or put on hold.
//
// It reads their status at the API server. So any member can answer, and it does not matter whether the leader or a
// separate controller follows the resources.
package intentionstatus

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"

	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/rest"
)

const (
	listPath = "/apis/countersign.io/v1alpha1/intentions"
	pageSize = "250"
	// maxPageBytes and maxPages bound what an API server can make a member read.
	maxPageBytes = 32 << 20
	maxPages     = 400
)

// Unapplied is a resource whose present version is not in force. Its texts come from the cluster, and are not trusted.
type Unapplied struct {
	Name string // namespace/name
	Deny bool
	Why  string // the message of its condition Ready
}

type resource struct {
	Metadata metav1.ObjectMeta `json:"metadata"`
	Spec     struct {
		Action string `json:"action"`
	} `json:"spec"`
	Status struct {
		Conditions []metav1.Condition `json:"conditions"`
	} `json:"status"`
}

type page struct {
	Metadata metav1.ListMeta `json:"metadata"`
	Items    []resource      `json:"items"`
}

// List returns at most limit resources and the number of all. Denies come first, because they hold back allows. A
// cluster without the resource's definition has none.
func List(ctx context.Context, cfg *rest.Config, limit int) (first []Unapplied, total int, _ error) {
	address, _, err := rest.DefaultServerUrlFor(cfg)
	if err != nil {
		return nil, 0, err
	}
	transport, err := rest.TransportFor(cfg)
	if err != nil {
		return nil, 0, err
	}

	address = address.JoinPath(listPath)
	next := ""
	for range maxPages {
		address.RawQuery = url.Values{"limit": {pageSize}, "continue": {next}}.Encode()
		p, err := readPage(ctx, transport, address.String())
		if err != nil {
			return nil, 0, err
		}

		for _, r := range p.Items {
			if u, ok := r.unapplied(); ok {
				first = append(first, u)
				total++
			}
		}
		slices.SortFunc(first, deniesFirst)
		first = first[:min(len(first), limit)]
		if next = p.Metadata.Continue; next == "" {
			return first, total, nil
		}
	}
	return nil, 0, fmt.Errorf("the list has more than %d pages", maxPages)
}

// readPage follows no redirect, which could take the member's token to another server.
func readPage(ctx context.Context, transport http.RoundTripper, address string) (p page, _ error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	if err != nil {
		return p, err
	}
	res, err := transport.RoundTrip(req)
	if err != nil {
		return p, err
	}
	defer res.Body.Close()

	switch res.StatusCode {
	case http.StatusOK:
		err = json.NewDecoder(io.LimitReader(res.Body, maxPageBytes)).Decode(&p)
	case http.StatusNotFound:
	default:
		err = fmt.Errorf("the API server answered with status %d (%s)", res.StatusCode, http.StatusText(res.StatusCode))
	}
	return p, err
}

// unapplied ignores the reason Failed, which stands for an outage and not for a fault of the resource. It also ignores
// the status of an earlier version, which the controller is about to replace.
func (r *resource) unapplied() (Unapplied, bool) {
	ready := meta.FindStatusCondition(r.Status.Conditions, "Ready")
	if ready == nil || ready.Status != metav1.ConditionFalse || ready.Reason == "Failed" ||
		ready.ObservedGeneration != r.Metadata.Generation {
		return Unapplied{}, false
	}
	return Unapplied{r.Metadata.Namespace + "/" + r.Metadata.Name, r.Spec.Action == "deny", ready.Message}, true
}

func deniesFirst(a, b Unapplied) int {
	switch {
	case a.Deny == b.Deny:
		return cmp.Compare(a.Name, b.Name)
	case a.Deny:
		return -1
	}
	return 1
}
