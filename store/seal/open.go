package seal

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"path/filepath"
	"strings"

	"countersign.io/countersign/internal/durable/dryrun"
	"countersign.io/countersign/internal/keys/fips"
)

// ErrKEK says that the key at a URI cannot be opened: the configuration is wrong, or the key, token or module is
// missing. The caller says whether it is the seal key or the backup key.
var ErrKEK = errors.New("the key cannot be used")

// Vault is the Vault or OpenBao client that transit: keys need. *vault.Client implements it.
type Vault interface {
	// Do sends in as JSON and reads the answer's data into out. It MUST log in by itself, MUST NOT put secrets into
	// errors, and its error MUST wrap vault.ErrInvalid where the request was refused for its content.
	Do(ctx context.Context, method, path string, in, out any) error
}

// Options are what some kinds of key need beside their URI.
type Options struct {
	Vault Vault // for transit: keys
	// MustExist makes a missing key file an error, instead of creating it. Other kinds of key are created only by the
	// first Wrap.
	MustExist bool
}

// OpenKEK opens the seal key or backup key that uri names:
//
//	file:/abs/path             32 bytes in a file, see openFileKEK
//	pkcs11:...                 an AES-256 key in a PKCS#11 token (RFC 7512); see package internal/keys/hsm. Needs a build with cgo
//	transit:MOUNT/KEY          a key of the transit engine of Vault or OpenBao
//	awskms:KEY?region=R        a key of AWS KMS; only in builds with the tag aws
//	gcpkms:projects/P/locations/L/keyRings/R/cryptoKeys/K    of Google Cloud KMS; tag gcp
//	azurekeyvault:VAULT/KEY    an RSA key of Azure Key Vault; tag azure
//
// It does not necessarily contact the key's service yet. No secret is in a URI: the clouds' credentials are the
// machine's, a token's PIN is in a file. Errors wrap ErrKEK.
func OpenKEK(ctx context.Context, uri string, o Options) (KEK, error) {
	scheme, rest, ok := strings.Cut(uri, ":")
	if !ok {
		return nil, fmt.Errorf("%w: %q is not a key URI such as file:/path, pkcs11:... or transit:MOUNT/KEY",
			ErrKEK, uri)
	}
	if scheme == "awskms" || scheme == "gcpkms" || scheme == "azurekeyvault" {
		if err := fips.Refuse("the key type " + scheme + ", whose library generates its own GCM nonces"); err != nil {
			return nil, fmt.Errorf("%w: %w. Use a pkcs11, transit or file key", ErrKEK, err)
		}
	}
	var k KEK
	var err error
	switch scheme {
	case "file":
		k, err = openFileURI(ctx, uri, o.MustExist)
	case "pkcs11":
		k, err = openPKCS11(ctx, uri)
	case "transit":
		k, err = openTransit(rest, o.Vault)
	case "awskms":
		k, err = openReopening(ctx, rest, openAWS)
	case "gcpkms":
		k, err = openReopening(ctx, rest, openGCP)
	case "azurekeyvault":
		k, err = openReopening(ctx, rest, openAzure)
	default:
		return nil, fmt.Errorf("%w: unknown key type %q. Use file, pkcs11, transit, awskms, gcpkms or azurekeyvault",
			ErrKEK, scheme)
	}
	if err != nil {
		return nil, serviceError(fmt.Errorf("%w: %w", ErrKEK, err))
	}
	if dryrun.Active(ctx) && scheme != "file" {
		return untriedKEK(uri), nil
	}
	return k, nil
}

// untriedKEK is the URI of a key in a token or a service, which a dry run must not use.
type untriedKEK string

// URI names the key.
func (k untriedKEK) URI() string { return string(k) }

// Wrap stops the dry run.
func (untriedKEK) Wrap(context.Context, []byte, []byte) ([]byte, error) {
	return nil, dryrun.ErrStopped
}

// Unwrap stops the dry run.
func (untriedKEK) Unwrap(context.Context, []byte, []byte) ([]byte, error) {
	return nil, dryrun.ErrStopped
}

func openFileURI(ctx context.Context, uri string, mustExist bool) (KEK, error) {
	u, err := url.Parse(uri)
	if err != nil || u.Host != "" || u.RawQuery != "" || u.Fragment != "" || !filepath.IsAbs(u.Path) {
		return nil, fmt.Errorf("%q: expected file:/absolute/path", uri)
	}
	return openFileKEK(ctx, u.Path, mustExist)
}

// untagged is the error of a kind of key that this build leaves out.
func untagged(kind, tag string) error {
	return fmt.Errorf("this build does not support %s keys. Build it with -tags %s", kind, tag)
}
