package rpc

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/store/bundlesize"
)

// This file holds the On, With and After functions of the rows: what an audit record takes from a message.

// maxIgnored is how many of the names that a rotation ignores are recorded.
const maxIgnored = 100

// MaxText is the longest result of ShortText, in bytes.
const MaxText = 256

// kindOn returns the kind of authority, with its ID if the request names one.
func kindOn(req any) []string {
	kind := req.(interface{ GetKind() string }).GetKind()
	if r, ok := req.(interface{ GetId() string }); ok && r.GetId() != "" {
		return []string{kind + " " + r.GetId()}
	}
	return []string{kind}
}

// rotateDetails returns the options that override a gate or make the call a dry run.
func rotateDetails(req any) audit.Details {
	var d audit.Details
	add := func(key, value string) { d = append(d, audit.Detail{Key: key, Value: value}) }
	if r, ok := req.(interface{ GetIgnore() []string }); ok && len(r.GetIgnore()) > 0 {
		add("ignore", strings.Join(r.GetIgnore()[:min(len(r.GetIgnore()), maxIgnored)], " "))
	}
	for key, f := range map[string]func() bool{
		"force":   func() bool { r, ok := req.(interface{ GetForce() bool }); return ok && r.GetForce() },
		"dry_run": func() bool { r, ok := req.(interface{ GetDryRun() bool }); return ok && r.GetDryRun() },
		"taint":   func() bool { r, ok := req.(interface{ GetTaint() bool }); return ok && r.GetTaint() },
	} {
		if f() {
			add(key, "true")
		}
	}
	if r, ok := req.(interface{ GetCompromised() string }); ok && r.GetCompromised() != "" {
		add("compromised", r.GetCompromised())
	}
	if r, ok := req.(interface{ GetAckDeadline() *durationpb.Duration }); ok && r.GetAckDeadline() != nil {
		add("ack_deadline", r.GetAckDeadline().AsDuration().String())
	}
	if r, ok := req.(interface{ GetUseDeadline() *durationpb.Duration }); ok && r.GetUseDeadline() != nil {
		add("use_deadline", r.GetUseDeadline().AsDuration().String())
	}
	slices.SortFunc(d, func(a, b audit.Detail) int { return strings.Compare(a.Key, b.Key) })
	return d
}

func named(req any) []string {
	if name := req.(*adminv1.NameRequest).Name; name != "" {
		return []string{name}
	}
	return nil
}

func tokenDetails(req any) audit.Details {
	r := req.(*adminv1.CreateTokenRequest)
	d := audit.Details{{Key: "purpose", Value: r.Purpose}}
	if ttl := r.Ttl.AsDuration(); ttl != 0 {
		d = append(d, audit.Detail{Key: "ttl", Value: ttl.String()})
	}
	if r.KubeCluster != "" || r.KubeNode != "" {
		d = append(d, audit.Detail{Key: "kube_node", Value: r.KubeCluster + "/" + r.KubeNode})
	}
	if r.Replace != "" {
		d = append(d, audit.Detail{Key: "replace", Value: ShortText(r.Replace)})
	}
	var labels []string
	for key, value := range r.Labels {
		labels = append(labels, key+"="+value)
	}
	if slices.Sort(labels); len(labels) > 0 {
		d = append(d, audit.Detail{Key: "labels", Value: strings.Join(labels, " ")})
	}
	return d
}

// tokenSubject returns a join token's ID or name. It leaves out a whole token that was given by mistake.
func tokenSubject(req any) []string {
	name := req.(interface{ GetName() string }).GetName()
	if name == "" || strings.Contains(name, "cs1.ey") { // every token begins with this
		return nil
	}
	return []string{name}
}

func entrySubjects(req any) []string {
	r := req.(*adminv1.Entry)
	if r.Id == "" {
		return []string{r.SpiffeId}
	}
	return []string{r.Id, r.SpiffeId}
}

func entryDetails(req any) audit.Details {
	r := req.(*adminv1.Entry)
	d := audit.Details{{Key: "selectors", Value: strings.Join(r.Selectors, " ")}}
	if r.AdminRole != "" {
		d = append(d, audit.Detail{Key: "admin_role", Value: r.AdminRole})
	}
	if r.Admin || r.Downstream {
		d = append(d, audit.Detail{Key: "admin", Value: strconv.FormatBool(r.Admin)},
			audit.Detail{Key: "downstream", Value: strconv.FormatBool(r.Downstream)})
	}
	if r.KeepDefault != "" {
		d = append(d, audit.Detail{Key: "keep_default", Value: r.KeepDefault})
	}
	if len(r.DnsNames) > 0 {
		d = append(d, audit.Detail{Key: "dns_names", Value: strings.Join(r.DnsNames, " ")})
	}
	d = append(d, SubjectDetails(r.CommonName, r.IpAddresses)...)
	if r.AllowChosenNames {
		d = append(d, audit.Detail{Key: "allow_chosen_names", Value: "true"})
	}
	if len(r.JwtClaims) > 0 {
		d = append(d, audit.Detail{Key: "jwt_claims", Value: fmt.Sprintf("%q", r.JwtClaims)})
	}
	if r.JwtUnique {
		d = append(d, audit.Detail{Key: "jwt_unique", Value: "true"})
	}
	if r.Hint != "" {
		d = append(d, audit.Detail{Key: "hint", Value: r.Hint})
	}
	if r.ManagedBy != "" {
		d = append(d, audit.Detail{Key: "managed_by", Value: r.ManagedBy})
	}
	if len(r.FederatesWith) > 0 {
		d = append(d, audit.Detail{Key: "federates_with", Value: strings.Join(r.FederatesWith, " ")})
	}
	if t := r.X509Ttl.AsDuration(); t != 0 {
		d = append(d, audit.Detail{Key: "x509_ttl", Value: t.String()})
	}
	if t := r.JwtTtl.AsDuration(); t != 0 {
		d = append(d, audit.Detail{Key: "jwt_ttl", Value: t.String()})
	}
	if r.ExpiresAt != nil {
		d = append(d, audit.Detail{Key: "expires_at", Value: r.ExpiresAt.AsTime().UTC().Format("2006-01-02T15:04:05Z")})
	}
	return d
}

// SubjectDetails describes a common name and IP addresses, either of which may be absent.
func SubjectDetails(commonName string, addresses []string) (d audit.Details) {
	if commonName != "" {
		d = append(d, audit.Detail{Key: "common_name", Value: commonName})
	}
	if len(addresses) > 0 {
		d = append(d, audit.Detail{Key: "ip_addresses", Value: strings.Join(addresses, " ")})
	}
	return d
}

// IssuersOf lists the issuers of a kube cluster, without the credentials that their URLs may hold.
func IssuersOf(k *adminv1.KubeCluster) string {
	var out []string
	for _, i := range append([]string{k.Issuer}, k.OtherIssuers...) {
		out = append(out, identity.RedactURL(i))
	}
	return strings.Join(out, " ")
}

// kubeDetails omits key sets and certificates, and redacts URLs.
func kubeDetails(req any) audit.Details {
	r := req.(*adminv1.KubeCluster)
	d := audit.Details{
		{Key: "issuer", Value: IssuersOf(r)}, {Key: "audience", Value: r.Audience},
		{Key: "jwks_held", Value: strconv.FormatBool(len(r.Jwks) > 0)},
		{Key: "token_review", Value: strconv.FormatBool(r.TokenReview)},
		{Key: "replace", Value: strconv.FormatBool(r.Replace)},
		{Key: "agent_accounts", Value: strings.Join(r.AgentAccounts, " ")},
	}
	if r.KeyReplaced {
		d = append(d, audit.Detail{Key: "key_replaced", Value: "true"})
	}
	if r.JwksUrl != "" {
		d = append(d, audit.Detail{Key: "jwks_url", Value: identity.RedactURL(r.JwksUrl)})
	}
	if path := r.Kubeconfig; path != "" {
		if !strings.HasPrefix(path, "/") {
			path = identity.RedactURL(path)
		}
		d = append(d, audit.Detail{Key: "kubeconfig", Value: path})
	}
	if r.ApiServer != "" {
		d = append(d, audit.Detail{Key: "api_server", Value: identity.RedactURL(r.ApiServer)},
			audit.Detail{Key: "new_token", Value: strconv.FormatBool(len(r.JoinToken) > 0)})
	}
	if r.NoDefaultId {
		return append(d, audit.Detail{Key: "default_id", Value: "none"})
	}
	return append(d, audit.Detail{Key: "default_id", Value: r.DefaultId})
}

func joinSubject(req any) []string { return []string{req.(*memberv1.JoinRequest).Id} }

func kubeSubject(req any) []string { return []string{req.(*adminv1.KubeCluster).Name} }

func createdEntry(resp any) []string { return []string{resp.(*adminv1.Entry).GetId()} }

func askedID(req any) []string {
	return []string{req.(interface{ GetSpiffeId() string }).GetSpiffeId()}
}

func evictDetails(req any) audit.Details {
	if req.(*adminv1.NameRequest).Banned {
		return audit.Details{{Key: "ends_ban", Value: "true"}}
	}
	return nil
}

// pattern returns a pattern in its stored form, by which a query finds the IDs that it covers.
func pattern(text string) string {
	if p, err := identity.ParsePattern(text); err == nil {
		return string(p)
	}
	return text
}

func dateDetails(req any) audit.Details {
	return audit.Details{{Key: "date", Value: ShortText(req.(*adminv1.ConfirmTimeRequest).Date)}}
}

func deleteFederationDetails(req any) audit.Details {
	return audit.Details{{Key: "dry_run", Value: strconv.FormatBool(req.(*adminv1.DeleteFederationRequest).DryRun)}}
}

func federationSubject(req any) []string {
	r := req.(interface{ GetTrustDomain() string })
	if td := r.GetTrustDomain(); td != "" {
		return []string{ShortText(td)}
	}
	return nil
}

// federationDetails says where the partner's bundle will come from.
func federationDetails(req any) audit.Details {
	r := req.(*adminv1.PutFederationRequest)
	d := audit.Details{
		{Key: "url", Value: identity.RedactURL(ShortText(r.Url))}, {Key: "profile", Value: ShortText(r.Profile)},
		{Key: "dry_run", Value: strconv.FormatBool(r.DryRun)},
	}
	if r.EndpointId != "" {
		d = append(d, audit.Detail{Key: "endpoint_id", Value: ShortText(r.EndpointId)})
	}
	if r.GetPublishMlDsa() {
		d = append(d, audit.Detail{Key: "publish_ml_dsa", Value: "true"})
	}
	if b := r.Bundle; b != nil && len(b.X509Authorities) <= bundlesize.MaxKeys &&
		len(b.JwtAuthorities) <= bundlesize.MaxKeys {
		pinned := identity.FederatedBundle{Sequence: b.Sequence, X509: b.X509Authorities, JWT: map[string][]byte{}}
		for _, k := range b.JwtAuthorities {
			pinned.JWT[k.GetKid()] = nil
		}
		d = append(d, BundleDetails(&pinned)...)
	}
	return d
}

// BundleDetails lists a bundle's roots by their hashes and its JWT keys by their IDs.
func BundleDetails(b *identity.FederatedBundle) audit.Details {
	roots := make([]string, len(b.X509))
	for i, der := range b.X509 {
		roots[i] = Fingerprint(der)
	}
	kids := make([]string, 0, len(b.JWT))
	for kid := range b.JWT {
		kids = append(kids, ShortText(kid))
	}
	slices.Sort(kids)
	return audit.Details{
		{Key: "sequence", Value: strconv.FormatUint(b.Sequence, 10)},
		{Key: "x509_sha256", Value: strings.Join(roots, " ")}, {Key: "jwt_kids", Value: strings.Join(kids, " ")},
	}
}

// ShortText makes a text safe for a terminal: one printable line of at most MaxText bytes.
func ShortText(s string) string {
	return prose.Fit(identity.Printable(s), MaxText)
}

// Fingerprint is the SHA-256 of a certificate in hex, as audit records show it.
func Fingerprint(der []byte) string {
	sum := sha256.Sum256(der)
	return hex.EncodeToString(sum[:])
}
