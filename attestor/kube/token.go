package kube

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/json"
	"github.com/go-jose/go-jose/v4/jwt"

	"countersign.io/countersign/attestor/vaultlogin"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/fips"
)

// leeway is how far the clocks of a member and an API server may be apart.
const leeway = 10 * time.Second

// Claims is what a verified token proves.
type Claims struct {
	Cluster, Namespace, ServiceAccount, PodName, PodUID, NodeName string
	ExpiresAt                                                     time.Time
}

// Selectors are the k8s: selectors that the claims prove, sorted.
func (c *Claims) Selectors() []identity.Selector {
	return identity.SortSelectors([]identity.Selector{
		identity.Selector("k8s:cluster:" + c.Cluster),
		identity.Selector("k8s:ns:" + c.Namespace),
		identity.Selector("k8s:sa:" + c.ServiceAccount),
		identity.Selector("k8s:pod-name:" + c.PodName),
		identity.Selector("k8s:pod-uid:" + c.PodUID),
		identity.Selector("k8s:node-name:" + c.NodeName),
	})
}

// allowedAlgorithms returns every algorithm that a kube API server signs with (its --service-account-signing-key-file
// is RSA or ECDSA). None of them lets an attacker use a public key as a secret.
func allowedAlgorithms() []jose.SignatureAlgorithm {
	return []jose.SignatureAlgorithm{
		jose.RS256, jose.RS384, jose.RS512, jose.ES256, jose.ES384, jose.ES512, jose.PS256, jose.PS384, jose.PS512,
	}
}

// token is a parsed token: well formed, its claims consistent; not yet verified.
type token struct {
	raw   []byte                 // the caller's, who may wipe it after Verify
	sum   [sha256.Size]byte      // of raw
	jws   *jose.JSONWebSignature // nil if known
	known bool                   // the contents come from Verifier.known
	vault *vaultlogin.Settings   // nil unless it is shown at the port for Vault's clients
	shown Shown
	// signer is the cluster whose key is known to have signed the token, or empty.
	signer string
	*contents
}

// contents is what a token says, without the signature that would let anybody use it. It is immutable.
type contents struct {
	kid    string
	alg    jose.SignatureAlgorithm
	claims tokenClaims
}

// read is parseToken, but does not parse a token again that was accepted lately. Parsing depends on nothing but the
// bytes, and takes longer than all other checks of a known token together.
//
// The cache also holds tokens that only the port for Vault's clients has accepted, so a hit says nothing about the
// binding or the audience.
func (v *Verifier) read(in []byte) (*token, error) { return requireBinding(v.readUnbound(in)) }

func requireBinding(t *token, err error) (*token, error) {
	if err != nil {
		return nil, err
	}
	if err := t.claims.checkBinding(); err != nil {
		return nil, err
	}
	return t, nil
}

// readUnbound is read for a token that need not be bound to a pod.
func (v *Verifier) readUnbound(in []byte) (*token, error) {
	t, err := newToken(in)
	if err != nil {
		return nil, err
	}
	if t.contents, t.known = v.known.Get(t.sum); t.known {
		return t, nil
	}
	return t.parse()
}

// Bounds of Verifier.known. A real token has 1.2 KiB, of which less than 1 KiB is kept.
const (
	maxKnown      = 4096
	maxKnownBytes = 2 << 10
)

// remember keeps the contents of an accepted token for read. Refused tokens never get here, so a stranger cannot push
// out those of pods.
func (v *Verifier) remember(t *token) {
	if !t.known && len(t.raw) <= maxKnownBytes {
		v.known.Add(t.sum, t.contents)
	}
}

// tokenClaims are those of a bound token (KEP-1205, KEP-4193).
type tokenClaims struct {
	jwt.Claims
	Kubernetes struct {
		Namespace      string `json:"namespace"`
		ServiceAccount ref    `json:"serviceaccount"`
		Pod            *ref   `json:"pod"`
		Node           *ref   `json:"node"`
	} `json:"kubernetes.io"`
}

type ref struct {
	Name string `json:"name"`
	UID  string `json:"uid"`
}

const bindHint = "Use a token that the kubelet projects into the pod (a serviceAccountToken volume)"

func malformed(format string, args ...any) error {
	return fmt.Errorf("reading service account token: %w: "+format, append([]any{identity.ErrInvalid}, args...)...)
}

func refused(why reason, format string, args ...any) error {
	return &reasonError{
		fmt.Errorf("verifying service account token: %w: "+format,
			append([]any{identity.ErrUnauthenticated}, args...)...), why, false,
	}
}

// parseToken reads a compact JWS (RFC 7515 section 3.1) and runs the checks that need no key and no clock. Errors omit
// the messages of the parsing libraries, which may quote the token.
func parseToken(in []byte) (*token, error) {
	t, err := newToken(in)
	if err != nil {
		return nil, err
	}
	return requireBinding(t.parse())
}

// newToken returns a token without contents.
func newToken(in []byte) (*token, error) { return newTokenUpTo(in, identity.MaxTokenBytes) }

func newTokenUpTo(in []byte, limit int) (*token, error) {
	in = bytes.TrimSpace(in)
	switch {
	case len(in) == 0:
		return nil, malformed("the token is empty. %s", bindHint)
	case len(in) > limit:
		return nil, malformed("the token is too large (%d bytes, the limit is %d)", len(in), limit)
	case bytes.Count(in, []byte{'.'}) != 2:
		return nil, malformed("the token is not a JWT (three parts separated by dots). %s", bindHint)
	}
	return &token{raw: in, sum: sha256.Sum256(in)}, nil
}

// parse gives the token its contents.
func (t *token) parse() (*token, error) {
	if err := t.decode(); err != nil {
		return nil, err
	}
	if err := t.claims.checkForm(); err != nil {
		return nil, err
	}
	return t, nil
}

// decodeHeader parses the JWS, and gives the token its contents except the claims. If it fails because of the
// algorithm, it returns that, quoted.
func (t *token) decodeHeader() (refusedAlgorithm string, ok bool) {
	// The base64 decoder would accept embedded white space, which would then reach the TokenReview.
	if !identity.IsCompact(t.raw) {
		return "", false
	}
	jws, err := fips.ParseToken(jose.ParseSignedCompact, string(t.raw), allowedAlgorithms())
	if alg, is := errors.AsType[*jose.ErrUnexpectedSignatureAlgorithm](err); is {
		return short(string(alg.Got)), false
	}
	if err != nil || len(jws.Signatures) != 1 {
		return "", false
	}
	h := jws.Signatures[0].Protected
	t.jws, t.contents = jws, &contents{kid: h.KeyID, alg: jose.SignatureAlgorithm(h.Algorithm)}
	return "", true
}

// decode reads the header and the claims.
func (t *token) decode() error {
	switch alg, ok := t.decodeHeader(); {
	case alg != "":
		return refused(badForm, "the token's algorithm %s is not accepted (expected RS, ES or PS with 256, 384 or 512)",
			alg)
	case !ok && !identity.IsCompact(t.raw):
		return malformed("the token has bytes that are not base64url. %s", bindHint)
	case !ok:
		return malformed("the token is not a compact JWS. %s", bindHint)
	}
	if t.kid == "" {
		return refused(badForm, "the token has no key ID (kid). %s", bindHint)
	}
	if err := json.Unmarshal(t.jws.UnsafePayloadWithoutVerification(), &t.claims); err != nil {
		return malformed("the token does not have the claims of a service account token. %s", bindHint)
	}
	return nil
}

// The forms that Kubernetes gives names and UIDs.
var (
	nameForm = regexp.MustCompile(`^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$`)
	uidForm  = regexp.MustCompile(`^[A-Za-z0-9][-A-Za-z0-9._]*$`)
)

func isDNSLabel(s string) bool { return len(s) <= 63 && isDNSName(s) && !strings.Contains(s, ".") }
func isDNSName(s string) bool  { return len(s) <= 253 && nameForm.MatchString(s) }
func isUID(s string) bool      { return len(s) <= 128 && uidForm.MatchString(s) }

func (c *tokenClaims) namesPod() bool { return c.Kubernetes.Pod != nil }

// checkBinding makes sure that the token names a pod and its node.
func (c *tokenClaims) checkBinding() error {
	switch k := &c.Kubernetes; {
	case k.Pod == nil || k.Pod.Name == "" || k.Pod.UID == "":
		return refused(notBound, "the token is not bound to a pod. %s", bindHint)
	case k.Node == nil || k.Node.Name == "":
		return refused(notBound,
			"the token does not name the pod's node. Only Kubernetes 1.30 or later puts the node into pod-bound tokens")
	}
	return nil
}

// binding returns the token's pod and that pod's node. What the token does not name is empty.
func (c *tokenClaims) binding() (pod, node ref) {
	if k := &c.Kubernetes; k.Pod != nil {
		pod = *k.Pod
		if k.Node != nil {
			node = *k.Node
		}
	}
	return pod, node
}

// checkForm makes sure that the claims have the form that Kubernetes gives them, and agree with the subject. Only those
// that checkBinding requires may be missing.
func (c *tokenClaims) checkForm() error {
	k := &c.Kubernetes
	switch {
	case c.Issuer == "":
		return refused(badForm, "the token has no issuer (iss). %s", bindHint)
	case c.Expiry == nil:
		return refused(badForm, "the token has no expiry (exp). %s", bindHint)
	case k.Namespace == "" || k.ServiceAccount.Name == "":
		return refused(badForm, "this is not a Kubernetes service account token (no kubernetes.io claim). %s",
			bindHint)
	}
	pod, node := c.binding()
	for _, f := range []struct {
		what, value string
		form        func(string) bool
	}{
		{"namespace", k.Namespace, isDNSLabel},
		{"service account", k.ServiceAccount.Name, isDNSName},
		{"pod name", pod.Name, isDNSName},
		{"pod UID", pod.UID, isUID},
		{"node name", node.Name, isDNSName},
		{"node UID", node.UID, isUID},
	} {
		if f.value != "" && !f.form(f.value) {
			return refused(badForm, "the token's %s %s is malformed", f.what, short(f.value))
		}
	}
	if c.Subject != c.username() {
		return refused(badForm, "the token's subject %s does not match its service account %s",
			short(c.Subject), c.username())
	}
	return nil
}

// username is the name of the service account as a user of the API server.
func (c *tokenClaims) username() string {
	return "system:serviceaccount:" + c.Kubernetes.Namespace + ":" + c.Kubernetes.ServiceAccount.Name
}

// checkTimes implements RFC 7519 sections 4.1.4 to 4.1.6.
func (c *tokenClaims) checkTimes(now time.Time) error {
	if exp := c.Expiry.Time(); !now.Before(exp.Add(leeway)) {
		return refused(expired, "the token expired at %s, %s ago. The kubelet normally renews it, so check whether "+
			"the kubelet or the API server is down, the file is a copy, or a clock is wrong",
			exp.UTC().Format(time.RFC3339), now.Sub(exp).Round(time.Second))
	}
	if c.NotBefore != nil && now.Add(leeway).Before(c.NotBefore.Time()) {
		return refused(notYetValid, "the token is not valid before %s. Compare the clocks of this member and the API "+
			"server",
			c.NotBefore.Time().UTC().Format(time.RFC3339))
	}
	if c.IssuedAt != nil && now.Add(leeway).Before(c.IssuedAt.Time()) {
		return refused(notYetValid,
			"the token was issued at %s, which is in the future. Compare the clocks of this member and the API server",
			c.IssuedAt.Time().UTC().Format(time.RFC3339))
	}
	return nil
}

// explainExpiry turns an API server's refusal into an expiry error if that is the likely cause. An API server allows no
// leeway.
func (c *tokenClaims) explainExpiry(refusal error, now time.Time) error {
	var r *reasonError
	if exp := c.Expiry.Time(); errors.As(refusal, &r) && r.why == reviewRefused && !now.Add(leeway).Before(exp) {
		return c.expiredAtServer()
	}
	return refusal
}

func (c *tokenClaims) expiredAtServer() error {
	return &reasonError{
		refused(expired, "the API server no longer accepts the token, whose expiry time is %s",
			c.Expiry.Time().UTC().Format(time.RFC3339)),
		expired, true,
	}
}

// proven turns the claims, once verified, into what callers see.
func (c *tokenClaims) proven(cluster string) *Claims {
	k := &c.Kubernetes
	pod, node := c.binding()
	return &Claims{
		Cluster: cluster, Namespace: k.Namespace, ServiceAccount: k.ServiceAccount.Name,
		PodName: pod.Name, PodUID: pod.UID, NodeName: node.Name,
		ExpiresAt: c.Expiry.Time(),
	}
}

// short quotes untrusted text, shortened to fit a log line.
func short(s string) string {
	const most = 100
	if len(s) > most {
		return fmt.Sprintf("%q...", s[:most])
	}
	return fmt.Sprintf("%q", s)
}
