// Package exports carries the catalog of the mesh's exports between federated trust domains, on the port of the bundle
// endpoint. A request waits for the next version, so a change arrives at once. Each request has a connection of its
// own, so both ends are verified by the newest bundles.
package exports

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/ca/federation"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/imports"
	"countersign.io/countersign/server/calls/authn"
)

// Path is followed by the name of a kube cluster. The query's "after" is the version that the client has.
const Path = "/exports/v1/"

// hold is how long a request waits for a change. The port ends it after 20 seconds.
const hold = 15 * time.Second

// statusNoCluster is not 404, which is the answer of a release without exports.
const statusNoCluster = http.StatusUnprocessableEntity

// Handler serves catalogs to the members of federated trust domains, and to nobody else.
type Handler struct {
	Federated   func(trustDomain string) *identity.Bundle // see federation.PartnerOf
	Credentials func() *authn.Checker
	// Await is directory.Service.AwaitExports.
	Await func(ctx context.Context, cluster, partner, have string) (*imports.Catalog, error)
	Now   func() time.Time
	Log   *slog.Logger
}

// ServeHTTP logs only at the debug level, because anybody can call it.
func (h *Handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Cache-Control", "no-store")
	if r.Method != http.MethodGet {
		w.Header().Set("Allow", http.MethodGet)
		http.Error(w, "only GET is allowed", http.StatusMethodNotAllowed)
		return
	}
	partner, ok := h.admit(w, r)
	if !ok {
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), hold)
	defer cancel()
	have := r.URL.Query().Get("after")
	catalog, err := h.Await(ctx, strings.TrimPrefix(r.URL.Path, Path), partner, have)
	if _, ok := h.admit(w, r); !ok { // the federation may have ended meanwhile
		return
	}
	switch {
	case errors.Is(err, identity.ErrNotFound):
		http.Error(w, "no such Kubernetes cluster is registered", statusNoCluster)
	case err != nil:
		h.Log.Debug("cannot send the list of exported services to a federated trust domain",
			"trust_domain", partner, "error", err)
		http.Error(w, "this member cannot watch that Kubernetes cluster", http.StatusServiceUnavailable)
	case catalog.Version == have:
		w.WriteHeader(http.StatusNoContent)
	default:
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(catalog) // the client asks again
	}
}

// admit gives all strangers the same answer, so that it does not show who the partners are.
func (h *Handler) admit(w http.ResponseWriter, r *http.Request) (partner string, ok bool) {
	td, err := federation.PartnerOf(r, h.Federated, h.Now())
	if err == nil {
		_, err = h.Credentials().Check(authn.FromPartner(td, r.TLS.PeerCertificates[0]), authn.Partner)
	}
	if err != nil {
		h.Log.Debug("denied a request for the list of exported services", "address", r.RemoteAddr, "error", err)
		http.Error(w, "only the CA members of federated trust domains may read the list of exported services",
			http.StatusForbidden)
	}
	return td.Name(), err == nil
}

// Fetch returns the catalog of a partner's kube cluster once its version is not have, or nil if it still is after a
// while. own is the SVID of our bundle endpoint. What the partner or the network causes is an *imports.Fault.
func Fetch(ctx context.Context, client *federation.Client, own *tls.Certificate, f identity.Federation,
	cluster, have string) (*imports.Catalog, error) {
	const byHand = "set the gateway and the SPIFFE IDs yourself with \"countersign mesh import NAME --gateway\""
	base, ok := strings.CutSuffix(f.URL, federation.EndpointPath)
	if !ok {
		return nil, imports.Faultf("point the federation's bundle URL at the other trust domain's members, or "+
			byHand,
			"the federated trust domain's bundle URL does not end in %s, so it does not point to a Countersign member",
			federation.EndpointPath)
	}
	asPartner, err := client.AsPartner(f, own)
	if err != nil {
		return nil, err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet,
		base+Path+url.PathEscape(cluster)+"?after="+url.QueryEscape(have), nil)
	if err != nil {
		return nil, err
	}
	resp, err := asPartner.Do(req)
	if err != nil {
		return nil, unreachable(err)
	}
	defer resp.Body.Close()
	switch resp.StatusCode {
	case http.StatusOK:
		return read(f.TrustDomain, resp.Body)
	case http.StatusNoContent:
		if have != "" {
			return nil, nil
		}
	case http.StatusNotFound:
		return nil, imports.Faultf(byHand,
			"the federated trust domain does not publish a list of exported services, as only Countersign does")
	case http.StatusForbidden:
		return nil, imports.Faultf("make sure that the other trust domain federates with this one too, and that no "+
			"proxy terminates TLS in front of its bundle endpoint",
			"the federated trust domain does not accept this member's certificate")
	case statusNoCluster:
		return nil, imports.Faultf("use a name that \"countersign kube list\" shows in the federated trust domain "+
			"(the chart's default is main)",
			"the federated trust domain has no Kubernetes cluster %s", cluster)
	}
	return nil, imports.Faultf("run \"countersign check\" in the federated trust domain",
		"the federated trust domain returned HTTP status %d", resp.StatusCode)
}

func read(partner string, body io.Reader) (*imports.Catalog, error) {
	td, err := spiffeid.TrustDomainFromString(partner)
	if err != nil {
		return nil, err
	}
	data, err := io.ReadAll(io.LimitReader(body, imports.MaxBytes+1))
	if err != nil {
		return nil, unreachable(err)
	}
	catalog, err := imports.Decode(td, data)
	if err != nil {
		return nil, imports.Faultf("report this to that trust domain's admins",
			"the federated trust domain's list of exported services is invalid: %v", err)
	}
	return catalog, nil
}

func unreachable(err error) error {
	if of, ok := errors.AsType[*url.Error](err); ok {
		err = of.Err
	}
	return imports.Faultf("check that the federated trust domain's members are running, and that every member here "+
		"can reach their bundle endpoint",
		"%s", identity.Printable(fmt.Sprintf("%.300s", err)))
}
