package backups

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/cluster/backup"
)

// maxClockSkew is how much members' clocks may differ without their backups contradicting each other.
const maxClockSkew = 5 * time.Minute

// Choice is the backup to restore or rehearse.
type Choice struct {
	Path       string
	PassedOver []PassedOver // the other files of the directory; those with newer data come first
}

// PassedOver is a file that was not chosen.
type PassedOver struct {
	Name   string `json:"name"`
	Reason Reason `json:"reason"`
}

// Reason says why a file was not chosen.
type Reason string

// The reasons for which a file is passed over.
const (
	Superseded       Reason = "superseded"         // its data is the same or older
	SavedLater       Reason = "saved_later"        // its data is older, although it was saved later
	OtherKey         Reason = "other_key"          // its data is the same or older, and its cluster is unknown
	Damaged          Reason = "damaged"            // or it is no backup
	OtherTrustDomain Reason = "other_trust_domain" // according to its header
	OtherName        Reason = "other_name"         // it was not read: a subdirectory, or a name without .backup
)

// Explain says what was passed over, in one phrase for each reason.
func (c Choice) Explain() []string {
	const shown = 3
	var phrases []string
	for _, r := range []struct {
		reason Reason
		text   string
	}{
		{SavedLater, "saved later, but with older data"},
		{Damaged, "damaged"},
		{OtherKey, "encrypted with another key"},
		{OtherTrustDomain, "of another trust domain"},
		{OtherName, "a subdirectory, or not named *" + backupSuffix},
		{Superseded, "the same or older data"},
	} {
		var names []string
		for _, p := range c.PassedOver {
			if p.Reason == r.reason {
				names = append(names, identity.Printable(p.Name))
			}
		}
		if len(names) == 0 {
			continue
		}
		list := strings.Join(names[:min(len(names), shown)], ", ")
		if len(names) > shown {
			list += fmt.Sprintf(" and %d more", len(names)-shown)
		}
		phrases = append(phrases, fmt.Sprintf("%s (%s): %s", r.text, prose.Count(len(names), "file", "files"), list))
	}
	return phrases
}

// candidate is a backup of the right trust domain whose header is intact.
type candidate struct {
	backup.Header
	name    string
	cluster revocation.Cluster // zero if the backup has none or was not opened
	reason  Reason             // if it does not open
}

// Choose returns the backup that path stands for. That is path itself if it is a file. For a directory or a bucket's
// prefix it is the backup with the newest data, whichever member made it. An empty path stands for backup.dir.
//
// Revisions decide, because they grow with each write and each restore. The time does not, because a member that is cut
// off goes on saving old data. The revisions of two clusters cannot be compared, so the operator must choose then.
func Choose(ctx context.Context, c *config.Server, path string) (Choice, error) {
	switch {
	case path == "" && c.Backup.Dir == "":
		return Choice{}, fmt.Errorf("%w: cannot look for the newest backup, because backup.dir is not set. Specify a "+
			"backup file or a directory of backups", identity.ErrInvalid)
	case path == "":
		path = c.Backup.Dir
	case !isDirectory(ctx, c.Backup, path):
		return Choice{Path: path}, nil
	}
	where := c.Backup
	where.Dir = path
	at, err := Locate(where)
	if err != nil {
		return Choice{}, err
	}

	all, unfit, err := listCandidates(ctx, at, c.TrustDomain)
	if err != nil {
		return Choice{}, err
	}
	if err := readClusterNames(ctx, c, at, all); err != nil {
		return Choice{}, err
	}
	if err := checkOneHistory(at, all); err != nil {
		return Choice{}, err
	}

	best := all[0]
	choice := Choice{Path: at.Path(best.name)}
	for _, b := range all[1:] {
		reason := Superseded
		if b.Revision < best.Revision && b.CreatedAt.After(best.CreatedAt) {
			reason = SavedLater
		}
		choice.PassedOver = append(choice.PassedOver, PassedOver{b.name, cmp.Or(b.reason, reason)})
	}
	choice.PassedOver = append(choice.PassedOver, unfit...)
	return choice, nil
}

// CheckOpens fails unless the backup that path stands for is of c's trust domain, and c's keys open it. It does not
// read the backup to its end.
func CheckOpens(ctx context.Context, c *config.Server, path string) error {
	td, err := spiffeid.TrustDomainFromString(c.TrustDomain)
	if err != nil {
		return err
	}
	choice, err := Choose(ctx, c, path)
	if err != nil {
		return err
	}
	f, err := Open(ctx, c.Backup, choice.Path)
	if err != nil {
		return err
	}
	defer f.Close()

	if err := Read(ctx, c, f, td, nil, "", func(*backup.Backup) error { return nil }); err != nil {
		return fmt.Errorf("%s: %w", choice.Path, err)
	}
	return nil
}

// isDirectory reports whether path is a directory, or a prefix in a bucket. Whoever opens the path reports any error.
func isDirectory(ctx context.Context, c config.Backup, path string) bool {
	if !config.IsBucket(path) {
		info, err := os.Stat(path)
		return err == nil && info.IsDir()
	}
	url, err := config.ParseBucket(path)
	if err != nil || strings.HasSuffix(url.Prefix, backupSuffix) {
		return false
	}
	if url.Prefix == "" {
		return true
	}
	f, err := Open(ctx, c, path)
	if err == nil {
		f.Close()
	}
	return errors.Is(err, fs.ErrNotExist)
}

// listCandidates returns at least one backup, those with the newest data first, and the files that are unfit.
func listCandidates(ctx context.Context, at Source, trustDomain string) ([]*candidate, []PassedOver, error) {
	names, err := at.list(ctx)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, nil, err
	}

	var all []*candidate
	var unfit []PassedOver
	checked := 0
	for _, listed := range names {
		name := strings.TrimSuffix(listed, "/")
		if !strings.HasSuffix(name, backupSuffix) {
			if !strings.HasPrefix(name, ".") && name != "lost+found" { // unfinished backups are hidden
				unfit = append(unfit, PassedOver{listed, OtherName})
			}
			continue
		}
		checked++
		switch h, err := HeaderOf(ctx, at, name); {
		case errors.Is(err, fs.ErrNotExist): // its member has just made another
		case err != nil:
			return nil, nil, fmt.Errorf("cannot read %s, which may be the newest backup (%w). Specify the backup to "+
				"use, or move the unreadable file away", at.Path(name), err)
		case h.TrustDomain == "":
			unfit = append(unfit, PassedOver{name, Damaged})
		case h.TrustDomain != trustDomain:
			unfit = append(unfit, PassedOver{name, OtherTrustDomain})
		default:
			all = append(all, &candidate{Header: h, name: name})
		}
	}
	if len(all) == 0 {
		return nil, nil, fmt.Errorf("%w: %s has no intact backup of trust domain %s (%s named *%s checked, and no "+
			"subdirectories)",
			identity.ErrNotFound, at.Path(""), trustDomain, prose.Count(checked, "file", "files"), backupSuffix)
	}

	slices.SortStableFunc(all, newestDataFirst)
	return all, unfit, nil
}

func newestDataFirst(a, b *candidate) int {
	switch {
	case a.Revision != b.Revision:
		return cmp.Compare(b.Revision, a.Revision)
	case a.Confirmed && !b.Confirmed:
		return -1
	case b.Confirmed && !a.Confirmed:
		return 1
	}
	return b.CreatedAt.Compare(a.CreatedAt)
}

// checkOneHistory fails unless the first backup is known to supersede the others.
func checkOneHistory(at Source, all []*candidate) error {
	describe := func(b *candidate) string {
		return fmt.Sprintf("%s (revision %d, made %s)",
			at.Path(b.name), b.Revision, b.CreatedAt.UTC().Format(time.RFC3339))
	}

	var clusters []revocation.Cluster
	var newestOfEach []string
	for _, b := range all {
		if b.cluster != 0 && !slices.Contains(clusters, b.cluster) {
			clusters, newestOfEach = append(clusters, b.cluster), append(newestOfEach, describe(b))
		}
	}
	if len(clusters) > 1 {
		return fmt.Errorf("%w: cannot choose a backup, because %s has backups of %d clusters with different CAs, such "+
			"as %s. Compare them with \"countersign backup inspect FILE\". Then move the other cluster's backups "+
			"away, or specify the backup to use",
			identity.ErrPrecondition, at.Path(""), len(clusters), strings.Join(newestOfEach, " and "))
	}

	// Backups from before feature level 6 have no cluster name, and a return to a snapshot keeps the name. In both
	// cases a leader has confirmed a later backup with a lower revision. An unconfirmed one may just hold an old state.
	best, latest := all[0], all[0]
	for _, b := range all {
		if b.Confirmed && b.CreatedAt.After(latest.CreatedAt) {
			latest = b
		}
	}
	if latest.Revision < best.Revision && latest.CreatedAt.After(best.CreatedAt.Add(maxClockSkew)) {
		return fmt.Errorf("%w: cannot tell which backup is the newest. The backups may be from two clusters, or from "+
			"before and after a return to a snapshot. Found %s and %s. Specify the backup to use, or move the "+
			"unwanted backups away",
			identity.ErrPrecondition, describe(best), describe(latest))
	}
	return nil
}
