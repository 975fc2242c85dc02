// Package sealkey opens the keys that a member's configuration names: seal.key and backup.key. It
// also reads and writes the copies of the cluster's backup key.
package sealkey

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net/url"
	"path/filepath"
	"strings"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/vault"
	"countersign.io/countersign/store/seal"
)

// Open opens seal.key and tests it, so that a fault such as a missing PIN shows before the key is needed.
func Open(ctx context.Context, c *config.Server) (_ seal.KEK, closeKEK func(), err error) {
	o, client, err := Options(c)
	if err != nil {
		return nil, nil, err
	}
	kek, err := seal.OpenKEK(ctx, c.Seal.Key, o)
	if err == nil {
		err = Try(ctx, kek, c.TrustDomain)
	}
	if err != nil {
		return nil, nil, fmt.Errorf("%w: seal.key: %w", identity.ErrPrecondition, err)
	}
	return kek, closer(kek, client), nil
}

// OpenBackup opens the key that decrypts backups, and needs no running member. That is backup.key if it is set.
// Otherwise the result tries this machine's copies of the cluster's backup key, and then the seal key itself.
func OpenBackup(ctx context.Context, c *config.Server) (_ seal.KEK, closeKEK func(), err error) {
	if key := c.GivenBackupKey(); key != nil {
		kek, err := BackupKEK(key)
		return kek, func() {}, err
	}

	kek, closeKEK, err := OpenForBackups(ctx, c, cmp.Or(c.Backup.Key, c.Seal.Key))
	if err == nil && c.Backup.Key == "" {
		kek = withCopies(kek, c)
	}
	return kek, closeKEK, err
}

// OpenForBackups opens backup.key or seal.key. The key is never made here: nobody would have a copy of it.
func OpenForBackups(ctx context.Context, c *config.Server, uri string) (_ seal.KEK, closeKEK func(), err error) {
	kek, closeKEK, err := openExisting(ctx, c, uri)
	if err != nil {
		return nil, nil, fmt.Errorf("%w: cannot load the backup key (backup.key, or --key): %w",
			identity.ErrPrecondition, err)
	}
	return kek, closeKEK, nil
}

func openExisting(ctx context.Context, c *config.Server, uri string) (_ seal.KEK, closeKEK func(), err error) {
	o, client, err := Options(c)
	if err != nil {
		return nil, nil, err
	}
	o.MustExist = true
	kek, err := seal.OpenKEK(ctx, uri, o)
	if err != nil {
		return nil, nil, err
	}
	return kek, closer(kek, client), nil
}

// closer releases a key and its Vault token. Otherwise each backup would leave a token behind.
func closer(kek seal.KEK, client *vault.Client) func() {
	return func() {
		if k, ok := kek.(io.Closer); ok {
			_ = k.Close()
		}
		if client != nil {
			_ = client.Close()
		}
	}
}

// Options returns the settings that some kinds of keys need. The caller closes the client, if there is one.
func Options(c *config.Server) (seal.Options, *vault.Client, error) {
	v := c.Seal.Vault
	if v == nil {
		return seal.Options{}, nil, nil
	}
	client, err := vault.New(VaultConfig(v))
	if err != nil {
		return seal.Options{}, nil, fmt.Errorf("%w: seal.vault: %w", identity.ErrInvalid, err)
	}
	return seal.Options{Vault: client}, client, nil
}

// Try has a key wrap something and open it again.
func Try(ctx context.Context, kek seal.KEK, trustDomain string) error {
	_, err := seal.WrapChecked(ctx, kek, make([]byte, 32), []byte("countersign/1|"+trustDomain+"|trial"))
	return err
}

// VaultConfig converts the settings of a Vault into the configuration of its client.
func VaultConfig(v *config.Vault) vault.Config {
	out := vault.Config{Address: v.Address, CAFile: v.CAFile, Namespace: v.Namespace, TokenFile: v.TokenFile}
	if a := v.AppRole; a != nil {
		out.AppRole = &vault.AppRole{Mount: a.Mount, RoleID: a.RoleID, SecretIDFile: a.SecretIDFile}
	}
	if k := v.Kubernetes; k != nil {
		out.Kubernetes = &vault.Kubernetes{Mount: k.Mount, Role: k.Role, TokenPath: k.TokenPath}
	}
	return out
}

// UsedIn returns the URI of the key that a data directory needs, for messages. It is empty if that is unknown.
func UsedIn(dataDir string) string { return seal.SavedUnder(filepath.Join(dataDir, "keyring")) }

// IsFile reports whether a key is a file, as opposed to a key in an HSM, a KMS or Vault.
func IsFile(uri string) bool { return strings.HasPrefix(uri, "file:") }

// InFolder reports whether a key is a file in a folder.
func InFolder(uri, dir string) bool {
	u, err := url.Parse(uri)
	return err == nil && u.Scheme == "file" && filepath.Dir(u.Path) == filepath.Clean(dir)
}
