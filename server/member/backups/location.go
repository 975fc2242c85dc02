// Package backups keeps backups in a folder or a bucket: it schedules, finds, verifies and expires them. Package
// backup defines their format.
package backups

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/server/cluster/backup"
	"countersign.io/countersign/server/cluster/backup/bucket"
)

// Source is a folder or a bucket from which backups are read. A backup gets its name only when it is complete.
type Source interface {
	// Path returns the path by which commands open a backup. With an empty name it returns the source's own path.
	Path(name string) string
	// list returns the names in the source. A name that ends in "/" is not a file.
	list(ctx context.Context) ([]string, error)
	// open finds a backup. Its error wraps fs.ErrNotExist if there is none.
	open(ctx context.Context, name string) (io.ReadSeekCloser, error)
}

// Location is a Source to which backups can also be written.
type Location interface {
	Source
	// prepare makes the location ready, and removes the unfinished backups whose names ours accepts.
	prepare(ctx context.Context, ours func(name string) bool) error
	// Create begins a backup. Its error wraps identity.ErrExists if the name is taken, unless replace is set.
	Create(ctx context.Context, name string, replace bool) (File, error)
	remove(ctx context.Context, name string) error
}

// File is a backup that is being written. It gets its name when it is committed.
type File interface {
	io.Writer
	Commit() error
	Abort()
}

// Locate returns the location that backup.dir names.
func Locate(c config.Backup) (Location, error) {
	if !config.IsBucket(c.Dir) {
		return folder(c.Dir), nil
	}
	b, err := config.ParseBucket(c.Dir)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", identity.ErrInvalid, err)
	}
	return newBucketLocation(b, c), nil
}

// LocateFile splits the path of a backup into its location and its name there.
func LocateFile(c config.Backup, path string) (Location, string, error) {
	if !config.IsBucket(path) {
		return folder(""), path, nil
	}
	b, err := config.ParseBucket(path)
	if err != nil {
		return nil, "", fmt.Errorf("%w: %w", identity.ErrInvalid, err)
	}
	b, name := b.Split()
	if name == "" {
		return nil, "", fmt.Errorf("%w: %s is a bucket, not a backup. Add the backup's file name to the URL",
			identity.ErrInvalid, path)
	}
	return newBucketLocation(b, c), name, nil
}

// Open opens the backup at path. The result can seek, because a restore reads it twice.
func Open(ctx context.Context, c config.Backup, path string) (io.ReadSeekCloser, error) {
	at, name, err := LocateFile(c, path)
	if err != nil {
		return nil, err
	}
	return at.open(ctx, name)
}

// folder is a Location on this machine.
type folder string

func (f folder) Path(name string) string { return filepath.Join(string(f), name) }

func (f folder) list(context.Context) ([]string, error) {
	all, err := os.ReadDir(string(f))
	if err != nil {
		return nil, fmt.Errorf("listing backups: %w", err)
	}
	out := make([]string, len(all))
	for i, e := range all {
		if out[i] = e.Name(); !e.Type().IsRegular() {
			out[i] += "/"
		}
	}
	return out, nil
}

func (f folder) open(_ context.Context, name string) (io.ReadSeekCloser, error) {
	path := f.Path(name)
	file, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return nil, fmt.Errorf("%w: opening the backup: %w", identity.ErrInvalid, err)
	}
	info, err := file.Stat()
	if err != nil || !info.Mode().IsRegular() {
		file.Close()
		return nil, errors.Join(fmt.Errorf("%w: %s is not a regular file. Copy the backup to a regular file first",
			identity.ErrInvalid, path), err)
	}
	return file, nil
}

func (f folder) Create(_ context.Context, name string, replace bool) (File, error) {
	return backup.Create(f.Path(name), replace)
}

func (f folder) remove(_ context.Context, name string) error { return os.Remove(f.Path(name)) }

func (f folder) prepare(ctx context.Context, ours func(name string) bool) error {
	if err := durable.SharedDir(string(f)); err != nil {
		return fmt.Errorf("backup.dir: %w", err)
	}
	list, err := f.list(ctx)
	if err != nil {
		return err
	}
	for _, file := range list {
		name, ok := strings.CutPrefix(file, ".")
		i := strings.Index(name, backupSuffix+".")
		if !ok || i < 0 || !strings.HasSuffix(name, ".tmp") || !ours(name[:i+len(backupSuffix)]) {
			continue
		}
		if err := f.remove(ctx, file); err != nil {
			return fmt.Errorf("removing an unfinished backup: %w", err)
		}
	}
	return nil
}

// bucketLocation is a bucket in S3, or below a prefix of one.
type bucketLocation struct {
	url config.Bucket
	// client is made on first use, so that a member starts even if its files for the bucket are not right yet.
	client func() (*bucket.Bucket, error)
}

func newBucketLocation(url config.Bucket, c config.Backup) *bucketLocation {
	conf := bucket.Config{
		Endpoint: url.Endpoint, Region: url.Region, Name: url.Name, Prefix: url.Prefix,
		Key: func() (bucket.Key, error) { return bucket.FindKey(c.CredentialsFile, os.Getenv) },
	}
	if conf.Prefix != "" {
		conf.Prefix += "/"
	}
	clients := &certfile.Follower[*bucket.Bucket]{
		Load: input.Roots("backup.ca_file", c.CAFile),
		Build: func(roots *x509.CertPool) (*bucket.Bucket, error) {
			conf.Roots = roots
			return bucket.New(conf)
		},
	}
	return &bucketLocation{url: url, client: clients.Get}
}

func (b *bucketLocation) Path(name string) string { return b.url.Object(name) }

func (b *bucketLocation) list(ctx context.Context) ([]string, error) {
	in, err := b.client()
	if err != nil {
		return nil, err
	}
	return in.List(ctx)
}

func (b *bucketLocation) open(ctx context.Context, name string) (io.ReadSeekCloser, error) {
	in, err := b.client()
	if err != nil {
		return nil, err
	}
	o, err := in.Open(ctx, name)
	if err != nil {
		return nil, err // and not a nil *bucket.Object
	}
	return o, nil
}

func (b *bucketLocation) Create(ctx context.Context, name string, replace bool) (File, error) {
	in, err := b.client()
	if err != nil {
		return nil, err
	}
	u, err := in.Create(ctx, name, replace)
	if err != nil {
		return nil, err
	}
	return u, nil
}

func (b *bucketLocation) remove(ctx context.Context, name string) error {
	in, err := b.client()
	if err != nil {
		return err
	}
	return in.Remove(ctx, name)
}

// prepare never prevents a backup: a server may not support listing unfinished uploads, or may forbid it. The backup
// itself reports any other fault.
func (b *bucketLocation) prepare(ctx context.Context, ours func(name string) bool) error {
	in, err := b.client()
	if err == nil {
		_ = in.Tidy(ctx, ours)
	}
	return err
}
