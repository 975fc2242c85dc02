package bucket

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/keys/fips"
	"countersign.io/countersign/internal/parse/textfile"
	"countersign.io/countersign/internal/text/shellword"
)

// maxKeyFile is how long a file with credentials may be: it may have many profiles.
const maxKeyFile = 64 << 10

// Key holds the credentials that sign requests.
type Key struct{ ID, Secret, Token string }

// FindKey takes the credentials from a file in the format of AWS's own tools. If file is empty it looks where other
// clients do: in the environment, then in the file that the environment names, then in the home folder. Errors never
// quote a file's content.
func FindKey(file string, env func(string) string) (Key, error) {
	profile, home, hasModes := env("AWS_PROFILE"), env("HOME"), true
	if runtime.GOOS == "windows" { // where Go reports every file as readable by all, whatever its access control list
		home, hasModes = env("USERPROFILE"), false
	}
	if file == "" {
		if k := (Key{env("AWS_ACCESS_KEY_ID"), env("AWS_SECRET_ACCESS_KEY"), env("AWS_SESSION_TOKEN")}); k.ID != "" &&
			k.Secret != "" {
			return k, nil
		}
		if file = env("AWS_SHARED_CREDENTIALS_FILE"); file == "" && home != "" {
			file = filepath.Join(home, ".aws", "credentials")
		}
		if _, err := os.Stat(file); errors.Is(err, fs.ErrNotExist) {
			return Key{}, fmt.Errorf("%w: no credentials found for the S3 bucket. Set backup.credentials_file (for "+
				"backups) or oidc.publish.credentials_file (for OIDC documents), or set AWS_ACCESS_KEY_ID and "+
				"AWS_SECRET_ACCESS_KEY", identity.ErrInvalid)
		}
	} else {
		profile = ""
	}
	profile = cmp.Or(profile, "default")
	info, err := os.Stat(file)
	switch {
	case err != nil:
		return Key{}, fmt.Errorf("%w: reading the credentials for the bucket: %w", identity.ErrInvalid, err)
	case !info.Mode().IsRegular() || info.Size() > maxKeyFile:
		return Key{}, fmt.Errorf("%w: cannot read the S3 credentials from %s. The file is too large or is not a "+
			"regular file",
			identity.ErrInvalid, file)
	case hasModes && info.Mode().Perm()&0o027 != 0:
		err := fmt.Errorf("%w: other users can read or change the credentials file %s (mode %04o). To fix "+
			"that, run: `chmod 0600 %s`", identity.ErrInvalid, file, info.Mode().Perm(), shellword.Quote(file))
		return Key{}, &durable.ModeError{Path: file, Err: err}
	}
	raw, err := os.ReadFile(file)
	if err != nil {
		return Key{}, fmt.Errorf("%w: reading the credentials for the bucket: %w", identity.ErrInvalid, err)
	}
	defer clear(raw)
	text, err := textfile.Value(raw)
	if err != nil {
		return Key{}, fmt.Errorf("%w: reading the credentials for the bucket in %s: %w", identity.ErrInvalid, file, err)
	}
	defer clear(text)
	k := parseKey(text, profile)
	if k.ID == "" || k.Secret == "" {
		return Key{}, fmt.Errorf("%w: %s must set aws_access_key_id and aws_secret_access_key in the profile [%s]",
			identity.ErrInvalid, file, profile)
	}
	return k, nil
}

// parseKey reads one profile. Lines before the first section belong to the default profile.
func parseKey(raw []byte, profile string) (k Key) {
	in := "default"
	for line := range bytes.Lines(raw) {
		l := strings.TrimSpace(string(line))
		if strings.HasPrefix(l, "[") && strings.HasSuffix(l, "]") {
			in = strings.TrimSpace(strings.TrimPrefix(strings.TrimSpace(l[1:len(l)-1]), "profile "))
			continue
		}
		name, value, ok := strings.Cut(l, "=")
		if !ok || in != profile {
			continue
		}
		value = strings.TrimSpace(value)
		switch strings.ToLower(strings.TrimSpace(name)) {
		case "aws_access_key_id":
			k.ID = value
		case "aws_secret_access_key":
			k.Secret = value
		case "aws_session_token":
			k.Token = value
		}
	}
	return k
}

// keyProvider reads the credentials again when they may have changed.
type keyProvider struct {
	key  func() (Key, error)
	read time.Time
}

func (k *keyProvider) RetrieveWithCredContext(*credentials.CredContext) (credentials.Value, error) {
	return k.Retrieve()
}

func (k *keyProvider) Retrieve() (credentials.Value, error) {
	key, err := k.key()
	if err == nil && len("AWS4"+key.Secret) < fips.MinHMACKey { // the first HMAC key of Signature Version 4
		err = fips.Refuse("an S3 secret key of less than 10 characters")
	}
	if err != nil {
		return credentials.Value{}, err
	}
	k.read = time.Now()
	return credentials.Value{
		AccessKeyID: key.ID, SecretAccessKey: key.Secret, SessionToken: key.Token, SignerType: credentials.SignatureV4,
	}, nil
}

// IsExpired is called under the lock of the enclosing credentials.Credentials.
func (k *keyProvider) IsExpired() bool { return time.Since(k.read) > keyAge }
