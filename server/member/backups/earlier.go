package backups

import (
	"context"
	"errors"
	"io/fs"
	"strings"

	"countersign.io/countersign/config"
	"countersign.io/countersign/server/cluster/backup/bucket"
)

// FindAny returns the path of a backup in backup.dir that may be of the configuration's trust domain, or "" if there is
// none. It needs no key. A backup that is damaged or cannot be read counts, because it too shows that there was a CA.
// A directory or a bucket that does not exist is empty.
func FindAny(ctx context.Context, c *config.Server) (string, error) {
	if c.Backup.Dir == "" {
		return "", nil
	}
	at, err := Locate(c.Backup)
	if err != nil {
		return "", err
	}
	names, err := at.list(ctx)
	missing := fs.ErrNotExist
	if config.IsBucket(c.Backup.Dir) { // a file that does not exist is then that of the credentials or of the roots
		missing = bucket.ErrNoBucket
	}
	if err != nil && !errors.Is(err, missing) {
		return "", err
	}

	for _, name := range names {
		if !strings.HasSuffix(name, backupSuffix) {
			continue
		}
		h, err := HeaderOf(ctx, at, name)
		if errors.Is(err, fs.ErrNotExist) { // its member has just replaced it
			continue
		}
		if h.TrustDomain == "" || h.TrustDomain == c.TrustDomain {
			return at.Path(name), nil
		}
	}
	return "", nil
}
