package node

import (
	"bytes"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"crypto/x509"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/keyfile"
)

// Limits of a join token string.
const (
	MaxTokenString = 4096 // bytes of the string
	MaxAddresses   = 16
	maxAddress     = 261 // a DNS name of 253 bytes, brackets, colon and port
)

const (
	tokenPrefix = "cs1."
	pinPrefix   = "sha256:"
	secretBytes = 32
)

// NewSecret makes a join secret of 256 random bits, in base64url, and the hash that the cluster keeps of it. A
// secret of that size needs no salt and no slow hash.
func NewSecret() (secret string, hash []byte) {
	b := make([]byte, secretBytes)
	rand.Read(b) // never fails (crypto/rand)
	secret = base64.RawURLEncoding.EncodeToString(b)
	clear(b)
	return secret, HashSecret(secret)
}

// HashSecret is the SHA-256 of the secret as written: what identity.JoinToken.Hash holds.
func HashSecret(secret string) []byte {
	h := sha256.Sum256([]byte(secret))
	return h[:]
}

// CheckSecret reports whether the string has the form of a secret that NewSecret made, so that a member need not
// look up anything else.
func CheckSecret(secret string) error {
	b, err := base64.RawURLEncoding.Strict().DecodeString(secret)
	if err != nil || len(b) != secretBytes {
		return fmt.Errorf("%w: the join token's secret is malformed (expected 43 characters of base64url). Copy the "+
			"whole token again",
			identity.ErrInvalid)
	}
	clear(b)
	return nil
}

// Token is the content of a join token string: everything that a new agent or member needs for its first contact. It
// prints without its secret.
type Token struct {
	Addresses []string // of members, host:port; the first to answer serves
	Pin       string   // CA pin: sha256:HEX of the root's SubjectPublicKeyInfo
	Secret    string   // one-time
	Purpose   string   // identity.JoinAgent or identity.JoinServer
	// BackupKey is the fingerprint of the cluster's backup key, if it has one. Only a member's token has it, from
	// feature level 10 on, because earlier releases reject a token with a field that they do not know.
	BackupKey string
	// Replaces is the ID of the agent that the token replaces, from feature level 11 on. If that agent is running, it
	// uses the token at once. The members go by their own record of the token.
	Replaces string
	// TrustDomain saves the admin of a new member from repeating it. Only a member's token has it, from feature level
	// 11 on.
	TrustDomain string
}

// tokenJSON is the wire form: another type, so that Token's own methods cannot write the secret by accident.
type tokenJSON struct {
	Addresses []string `json:"addresses"`
	Pin       string   `json:"pin"`
	Secret    string   `json:"secret"`
	Purpose   string   `json:"purpose"`
	BackupKey string   `json:"backup_key,omitempty"`
	Replaces  string   `json:"replaces,omitempty"`

	TrustDomain string `json:"trust_domain,omitempty"`
}

// String is the token without its secret.
func (t Token) String() string {
	return fmt.Sprintf("join token for %s of %s at %s", t.Purpose, t.Pin, strings.Join(t.Addresses, ","))
}

// GoString is String: %#v must not show the secret either.
func (t Token) GoString() string { return t.String() }

// LogValue is String.
func (t Token) LogValue() slog.Value { return slog.StringValue(t.String()) }

// MarshalJSON refuses: FormatToken is the one way to write a secret.
func (t Token) MarshalJSON() ([]byte, error) {
	return nil, errors.New("a join token cannot be encoded as JSON, because it contains a secret. The calling " +
		"program must use FormatToken")
}

// FormatToken writes the token as one string, "cs1." and base64url of JSON, after the checks of ParseToken.
func FormatToken(t Token) (string, error) {
	if err := checkToken(t); err != nil {
		return "", fmt.Errorf("creating the join token: %w", err)
	}
	b, err := json.Marshal(tokenJSON(t))
	if err != nil {
		return "", fmt.Errorf("creating the join token: %w", err)
	}
	s := tokenPrefix + base64.RawURLEncoding.EncodeToString(b)
	if len(s) > MaxTokenString {
		return "", fmt.Errorf("%w: the join token would be too long (%d bytes, the limit is %d). Give fewer addresses",
			identity.ErrInvalid, len(s), MaxTokenString)
	}
	return s, nil
}

// ParseToken reads a join token string; surrounding white space is ignored. Its errors wrap identity.ErrInvalid and
// never contain any part of the string.
func ParseToken(s string) (Token, error) {
	fail := func(what string) (Token, error) {
		return Token{}, fmt.Errorf(
			"%w: the join token is malformed, because %s. Copy the whole token that \"countersign token create\" "+
				"printed",
			identity.ErrInvalid, what)
	}
	if len(s) > MaxTokenString+64 {
		return fail(fmt.Sprintf("it is too long (%d bytes, the limit is %d)", len(s), MaxTokenString))
	}
	s = strings.TrimSpace(s)
	if len(s) > MaxTokenString {
		return fail(fmt.Sprintf("it is too long (%d bytes, the limit is %d)", len(s), MaxTokenString))
	}
	rest, ok := strings.CutPrefix(s, tokenPrefix)
	if !ok {
		return fail("it does not start with \"" + tokenPrefix + "\", as the tokens of this release do")
	}
	b, err := base64.RawURLEncoding.Strict().DecodeString(rest)
	if err != nil {
		return fail("it was truncated or changed (not base64url)")
	}
	defer clear(b)
	var w tokenJSON
	d := json.NewDecoder(bytes.NewReader(b))
	d.DisallowUnknownFields()
	if err := d.Decode(&w); err != nil { // err may quote the input
		return fail("its content cannot be decoded")
	}
	if _, err := d.Token(); !errors.Is(err, io.EOF) {
		return fail("it has trailing content")
	}
	t := Token(w)
	if err := checkToken(t); err != nil {
		return Token{}, fmt.Errorf("reading join token: %w", err)
	}
	return t, nil
}

func checkToken(t Token) error {
	if n := len(t.Addresses); n == 0 || n > MaxAddresses {
		return fmt.Errorf("%w: the join token has %d addresses (expected 1 to %d)",
			identity.ErrInvalid, n, MaxAddresses)
	}
	for i, a := range t.Addresses {
		if err := checkAddress(a); err != nil {
			return fmt.Errorf("%w: the join token's address %d must be host:port, such as ca-1.example.org:8443",
				identity.ErrInvalid, i+1)
		}
	}
	if err := CheckPin(t.Pin); err != nil {
		return err
	}
	if t.Purpose != identity.JoinAgent && t.Purpose != identity.JoinServer {
		return fmt.Errorf("%w: the join token's purpose is neither %s nor %s",
			identity.ErrInvalid, identity.JoinAgent, identity.JoinServer)
	}
	if t.BackupKey != "" && !keyfile.IsFingerprint(t.BackupKey) {
		return fmt.Errorf("%w: the fingerprint of the backup key in the join token is malformed", identity.ErrInvalid)
	}
	if td, _ := spiffeid.TrustDomainFromString(t.TrustDomain); td.Name() != t.TrustDomain {
		return fmt.Errorf("%w: the trust domain in the join token is malformed", identity.ErrInvalid)
	}
	return CheckSecret(t.Secret)
}

func checkAddress(a string) error {
	if len(a) > maxAddress || strings.ContainsFunc(a, func(r rune) bool { return r <= ' ' || r > '~' }) {
		return identity.ErrInvalid
	}
	host, port, err := net.SplitHostPort(a)
	if err != nil || host == "" {
		return identity.ErrInvalid
	}
	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 {
		return identity.ErrInvalid
	}
	return nil
}

// Pin is the CA pin of a root's SubjectPublicKeyInfo (x509.Certificate.RawSubjectPublicKeyInfo).
func Pin(spki []byte) string {
	h := sha256.Sum256(spki)
	return pinPrefix + hex.EncodeToString(h[:])
}

// maxShown bounds the CA certificates that are examined, because each costs signature checks. No member presents that
// many.
const maxShown = 16

// PinnedRoots returns the CA certificates, among those that a member presents, that a pin makes trustworthy: those with
// the pinned key, and those that a trusted key signed and that are valid at now. A pin names a key, so a client that
// pinned one root can verify its successors even after that root's certificate has expired. The way to them
// may also lead through expired cross-certificates. On the default schedule, the first of those expires after 18
// months, when the pin has been through only two of its three rotations.
//
// Anyone can make another certificate for the pinned key. That gains nothing, because the leaf must be signed by that
// key or by a key that it certified.
func PinnedRoots(shown []*x509.Certificate, pin string, now time.Time) []*x509.Certificate {
	shown = shown[:min(len(shown), maxShown)]
	var trusted []*x509.Certificate
	for _, c := range shown {
		if c.IsCA && subtle.ConstantTimeCompare([]byte(Pin(c.RawSubjectPublicKeyInfo)), []byte(pin)) == 1 {
			trusted = append(trusted, c)
		}
	}
	for i := 0; i < len(trusted); i++ { // the loop appends to trusted
		for _, c := range shown {
			counts := !now.Before(c.NotBefore) && (!now.After(c.NotAfter) || isCrossCertificate(c))
			if c.IsCA && counts && !slices.ContainsFunc(trusted, c.Equal) && c.CheckSignatureFrom(trusted[i]) == nil {
				trusted = append(trusted, c)
			}
		}
	}
	return trusted
}

// isCrossCertificate reports whether a CA certificate has the form of a link between two of a cluster's own roots.
//
// Only such a link outlasts its expiry, because the client already trusts the older of the keys without a time limit.
// Any other CA must expire, or a stolen key could pose as a member for ever. A member's issuer and a downstream
// cluster's authority have a path length, and a company's CA has another organization.
//
// The signer's organization must come from the link itself, which the signer has signed. The certificate that is shown
// for the pinned key proves nothing, because an attacker can make one with any name.
func isCrossCertificate(c *x509.Certificate) bool {
	ours := []string{identity.Organization}
	return c.MaxPathLen < 0 && len(c.URIs) == 1 &&
		slices.Equal(c.Subject.Organization, ours) && slices.Equal(c.Issuer.Organization, ours)
}

// CheckPin reports whether the string has the form that Pin makes.
func CheckPin(pin string) error {
	h, ok := strings.CutPrefix(pin, pinPrefix)
	b, err := hex.DecodeString(h)
	if !ok || err != nil || len(b) != sha256.Size || strings.ToLower(h) != h {
		return fmt.Errorf("%w: the CA pin must be \"sha256:\" followed by 64 lower-case hexadecimal digits",
			identity.ErrInvalid)
	}
	return nil
}

// JoinAgent is the record of the agent that spent the join token: ID /countersign/agent/join/TOKENID, and the
// name, labels and Kubernetes node that the operator vouched for, if any. The caller has spent the token.
func JoinAgent(td spiffeid.TrustDomain, t identity.JoinToken, now time.Time) (identity.Agent, error) {
	if t.Purpose != identity.JoinAgent {
		return identity.Agent{}, fmt.Errorf(
			"%w: join token %q is for a %s, not for an agent. To create an agent token, run: `countersign token "+
				"create --agent`",
			identity.ErrDenied, t.ID, t.Purpose)
	}
	f := Facts{Name: []string{t.ID}, KubeCluster: t.KubeCluster, KubeNode: t.KubeNode, Hostname: t.Name}
	for key, value := range t.Labels {
		f.Selectors = append(f.Selectors, identity.SelectorAgentLabel+":"+key+":"+value)
	}
	return kindNamed(KindJoin).Agent(td, f, now)
}
