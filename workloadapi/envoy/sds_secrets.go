package envoy

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"encoding/pem"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"

	envoyv1 "countersign.io/countersign/api/envoy/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi"
)

const (
	secretType    = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret"
	validatorType = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.SPIFFECertValidatorConfig"
	validatorName = "envoy.tls.cert_validator.spiffe"

	// The names that are no SPIFFE IDs.
	nameDefault = "default" // the first SVID
	nameOwn     = "ROOTCA"  // the roots of its trust domain, but see SDSOptions.FederatedROOTCA
	nameAll     = "ALL"     // the roots of every trust domain that the workload has a bundle of
)

// secret is an encoded Secret. It is immutable, and shared by the streams of a workload.
type secret struct {
	name    string
	version string // a digest, so that it means the same to a restarted agent
	packed  *anypb.Any
}

// secretCache holds the secrets of one update. It holds no unknown names, so a caller cannot make it grow.
type secretCache struct {
	mu     sync.Mutex
	byName map[secretKey]*secret
}

type secretKey struct {
	name  string
	plain bool
}

// get returns nil if the workload has no secret of that name. A cache belongs to one SDS, so the options never vary.
func (c *secretCache) get(u *identity.Update, name string, plain bool, o SDSOptions) (*secret, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	key := secretKey{name, plain}
	if s := c.byName[key]; s != nil {
		return s, nil
	}
	content := name
	if name == nameOwn && o.FederatedROOTCA {
		content = nameAll
	}
	m, err := secretOf(u, content, plain)
	if m == nil || err != nil {
		return nil, err
	}
	s, err := packSecret(name, m)
	if err != nil {
		return nil, err
	}
	if c.byName == nil {
		c.byName = map[secretKey]*secret{}
	}
	c.byName[key] = s
	return s, nil
}

func secretOf(u *identity.Update, name string, plain bool) (*envoyv1.Secret, error) {
	for i := range u.SVIDs {
		if svid := &u.SVIDs[i]; name == nameDefault || name == svid.ID.String() {
			if err := workloadapi.CheckSVID(svid); err != nil {
				return nil, fmt.Errorf("serving the X.509-SVID %s: %w", svid.ID, err)
			}
			return certificateSecret(svid.Chain, svid.Key), nil
		}
	}
	own := u.SVIDs[0].ID.TrustDomain()
	if b := u.Bundles[own]; b == nil || len(b.X509) == 0 {
		return nil, fmt.Errorf("%w: the agent has not received the bundle of trust domain %q yet",
			identity.ErrUnavailable, own.Name())
	}
	var domains []spiffeid.TrustDomain
	for td, b := range u.Bundles {
		// One list of roots would let each trust domain sign for the others, so a plain ALL has only our own.
		wanted := name == td.IDString() || name == nameOwn && td == own || name == nameAll && (td == own || !plain)
		if wanted && len(b.X509) > 0 {
			domains = append(domains, td)
		}
	}
	if len(domains) == 0 {
		return nil, nil
	}
	if plain {
		return plainSecret(u.Bundles[domains[0]].X509), nil
	}
	slices.SortFunc(domains, spiffeid.TrustDomain.Compare)
	config := new(envoyv1.SPIFFECertValidatorConfig)
	for _, td := range domains {
		config.TrustDomains = append(config.TrustDomains, &envoyv1.SPIFFECertValidatorConfig_TrustDomain{
			Name: td.Name(), TrustBundle: inlinePEM("CERTIFICATE", u.Bundles[td].X509...),
		})
	}
	data, err := proto.Marshal(config)
	if err != nil {
		return nil, fmt.Errorf("encoding the validator of %s: %w", name, err)
	}
	return &envoyv1.Secret{ValidationContext: &envoyv1.CertificateValidationContext{
		CustomValidatorConfig: &envoyv1.TypedExtensionConfig{
			Name: validatorName, TypedConfig: &anypb.Any{TypeUrl: validatorType, Value: data},
		},
	}}, nil
}

func certificateSecret(chain [][]byte, key []byte) *envoyv1.Secret {
	return &envoyv1.Secret{TlsCertificate: &envoyv1.TlsCertificate{
		CertificateChain: inlinePEM("CERTIFICATE", chain...), PrivateKey: inlinePEM("PRIVATE KEY", key),
	}}
}

func plainSecret(roots [][]byte) *envoyv1.Secret {
	return &envoyv1.Secret{
		ValidationContext: &envoyv1.CertificateValidationContext{TrustedCa: inlinePEM("CERTIFICATE", roots...)},
	}
}

func inlinePEM(kind string, blocks ...[]byte) *envoyv1.DataSource {
	var text []byte
	for _, der := range blocks {
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})...)
	}
	return &envoyv1.DataSource{InlineBytes: text}
}

func packSecret(name string, m *envoyv1.Secret) (*secret, error) {
	m.Name = name
	data, err := proto.Marshal(m)
	if err != nil {
		return nil, fmt.Errorf("encoding the secret %s: %w", name, err)
	}
	return &secret{name, versionOf(data), &anypb.Any{TypeUrl: secretType, Value: data}}, nil
}

func versionOf(data []byte) string {
	sum := sha256.Sum256(data)
	return hex.EncodeToString(sum[:12])
}

// standIns replace the secrets that a workload no longer has. Envoy keeps a secret when its stream ends, and even when
// it is told that the secret was removed. It would go on trusting a former partner's roots until it restarts. An empty
// validation context will not do either: it accepts every peer.
type standIns struct {
	cert, key []byte // expired, self-signed and without an identity
	root      []byte // its key was thrown away
}

func newStandIns() (*standIns, error) {
	cert, key, err := expiredCertificate("this identity has ended")
	if err != nil {
		return nil, err
	}
	root, _, err := expiredCertificate("this trust has ended")
	return &standIns{cert, key, root}, err
}

// of returns the stand-in for a name, or nil if no secret can have had that name.
func (s *standIns) of(name string) (*secret, error) {
	id, err := spiffeid.FromString(name)
	switch {
	case name == nameDefault, err == nil && id.Path() != "":
		return packSecret(name, certificateSecret([][]byte{s.cert}, s.key))
	case name == nameOwn, name == nameAll, err == nil:
		return packSecret(name, plainSecret([][]byte{s.root}))
	}
	return nil, nil
}

func expiredCertificate(commonName string) (cert, key []byte, err error) {
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, fmt.Errorf("generating the key of a placeholder certificate: %w", err)
	}
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: commonName}, NotBefore: time.Unix(0, 0), NotAfter: time.Unix(1, 0),
	}
	if cert, err = x509.CreateCertificate(rand.Reader, template, template, private.Public(), private); err != nil {
		return nil, nil, fmt.Errorf("creating a placeholder certificate: %w", err)
	}
	key, err = x509.MarshalPKCS8PrivateKey(private)
	return cert, key, err
}
