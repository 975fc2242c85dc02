package datadir

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math/big"
	"net/url"
	"os"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/store/seal"
)

// MemberKey is a member's lasting key. All its certificates are for this key, by which other members recognize it.
type MemberKey struct {
	Private    *ecdsa.PrivateKey
	Public     []byte // as records have it
	SelfSigned *tls.Certificate
}

// memberKeyFile is member.key: the private scalar, sealed under a data key of the cluster, so that the disk alone does
// not give it away.
type memberKeyFile struct {
	Version int    `json:"version"`
	Sealed  []byte `json:"sealed"`
}

const (
	memberKeyName    = "member.key"
	maxMemberKeyFile = 4 << 10
)

func (d *Dir) memberKeyAD() []byte {
	return []byte("countersign/1|" + d.TrustDomain.Name() + "|member key|" + d.member.Name)
}

// errDamagedKey means that reading the file again would not help.
var errDamagedKey = errors.New("the key file is damaged")

// OpenMemberKey reads or creates the member's lasting key. It moves a damaged file aside; the member's new key then
// differs from the recorded one, and the member says what to do. Any other read error stops the start and leaves the
// file alone.
func (d *Dir) OpenMemberKey(log *slog.Logger) error {
	if d.MemberKey != nil { // made with the folder
		return nil
	}
	scalar, err := d.readMemberKey()
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		if !errors.Is(err, errDamagedKey) {
			return fmt.Errorf("reading this member's persistent key: %w", err)
		}
		aside := d.File(memberKeyName + ".damaged")
		if exists(aside) { // the earlier file may be the less damaged one
			aside += "-" + time.Now().UTC().Format("20060102T150405Z")
		}
		log.Error("cannot read this member's persistent key, so a new one is generated; countersign status shows "+
			"whether the member must join again",
			"file", d.File(memberKeyName), "moved_to", aside, "error", err)
		if err := os.Rename(d.File(memberKeyName), aside); err != nil {
			return fmt.Errorf("renaming the damaged %s: %w", memberKeyName, err)
		}
	}
	if err != nil {
		if err := d.makeMemberKey(); err != nil {
			return err
		}
		return d.saveMemberKey(d.Keyring) // before any peer learns the key
	}
	defer clear(scalar)
	key, err := ecdsa.ParseRawPrivateKey(elliptic.P256(), scalar)
	if err != nil {
		return fmt.Errorf("reading this member's persistent key: %w", err)
	}
	d.MemberKey, err = newMemberKey(d, key)
	return err
}

func (d *Dir) makeMemberKey() error {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return fmt.Errorf("creating this member's persistent key: %w", err)
	}
	d.MemberKey, err = newMemberKey(d, key)
	return err
}

func (d *Dir) readMemberKey() ([]byte, error) {
	raw, err := durable.ReadPrivateFile(d.File(memberKeyName), maxMemberKeyFile)
	if err != nil {
		return nil, err
	}
	var f memberKeyFile
	switch err := durable.DecodeJSON(raw, &f, 1); {
	case errors.Is(err, durable.ErrNewer):
		return nil, fmt.Errorf("%w: %s: %w", identity.ErrInvalid, d.File(memberKeyName), err)
	case err != nil:
		return nil, fmt.Errorf("%w: %v", errDamagedKey, err)
	}
	scalar, err := d.Keyring.Open(f.Sealed, d.memberKeyAD())
	if err == nil {
		_, err = ecdsa.ParseRawPrivateKey(elliptic.P256(), scalar)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %v", errDamagedKey, err)
	}
	return scalar, nil
}

func (d *Dir) saveMemberKey(keyring *seal.Keyring) error {
	scalar, err := d.MemberKey.Private.Bytes()
	if err != nil {
		return fmt.Errorf("encoding this member's persistent key: %w", err)
	}
	defer clear(scalar)
	sealed, err := keyring.Seal(scalar, d.memberKeyAD())
	if err != nil {
		return fmt.Errorf("sealing this member's persistent key: %w", err)
	}
	f := memberKeyFile{Version: 1, Sealed: sealed}
	if err := durable.WriteJSONLine(d.File(memberKeyName), f, 0o600); err != nil {
		return fmt.Errorf("saving this member's persistent key: %w", err)
	}
	return nil
}

// resealMemberKey seals the file under the active data key, because its present one may be about to be dropped.
func (d *Dir) resealMemberKey(context.Context) error {
	raw, err := durable.ReadPrivateFile(d.File(memberKeyName), maxMemberKeyFile)
	if err != nil {
		return fmt.Errorf("re-encrypting this member's persistent key: %w", err)
	}
	var f memberKeyFile
	if err := json.Unmarshal(raw, &f); err == nil {
		if term, ok := seal.TermOf(f.Sealed); ok && term == d.Keyring.Active() {
			return nil
		}
	}
	return d.saveMemberKey(d.Keyring)
}

// newMemberKey adds the self-signed certificate that the member presents while it has no authority.
func newMemberKey(d *Dir, key *ecdsa.PrivateKey) (*MemberKey, error) {
	public, err := identity.LastingKey(&key.PublicKey)
	if err != nil {
		return nil, err
	}
	id, err := identity.MemberID(d.TrustDomain, d.member.Name)
	if err != nil {
		return nil, fmt.Errorf("%w: member name %q: %v", identity.ErrInvalid, d.member.Name, err)
	}
	tmpl := &x509.Certificate{
		SerialNumber: big.NewInt(1), URIs: []*url.URL{id.URL()}, KeyUsage: x509.KeyUsageDigitalSignature,
		BasicConstraintsValid: true,
		// RFC 5280, section 4.1.2.5: it has no end
		NotBefore: time.Unix(0, 0).UTC(), NotAfter: time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC),
	}
	der, err := x509.CreateCertificate(rand.Reader, tmpl, tmpl, &key.PublicKey, key)
	if err != nil {
		return nil, fmt.Errorf("creating this member's self-signed certificate: %w", err)
	}
	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("creating this member's self-signed certificate: %w", err)
	}
	return &MemberKey{
		Private: key, Public: public, SelfSigned: &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key,
			Leaf: leaf},
	}, nil
}
