package main

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/klauspost/compress/zstd"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// losses returns an error if any workload has been without a valid SVID since its first.
func (f *fleet) losses() error {
	lost, expired := f.lost.Load(), f.expired.Load()
	if lost+expired == 0 {
		return nil
	}
	err := fmt.Errorf("%d workloads lost their stream, and %d held an SVID past its end", lost, expired)
	if why := f.why.Load(); why != nil {
		err = fmt.Errorf("%w; the first: %w", err, *why)
	}
	return err
}

// checkEntries compares each member's entries with what was acknowledged.
func (d *day) checkEntries(ctx context.Context) error {
	want := make(map[string]uint64, len(d.entries))
	for _, e := range d.entries {
		want[e.Id] = e.Revision
	}
	for _, m := range d.c.Members {
		admin, stop, err := m.AdminConn()
		if err != nil {
			return err
		}
		defer stop()
		same, all := 0, 0
		for page := (&adminv1.ListRequest{PageSize: 1000}); ; {
			res, err := admin.ListEntries(ctx, page)
			if err != nil {
				return fmt.Errorf("listing the entries of %s: %w", m.Name, err)
			}
			for _, e := range res.Entries {
				if all++; want[e.Id] == e.Revision {
					same++
				}
			}
			if page.PageToken = res.NextPageToken; page.PageToken == "" {
				break
			}
		}
		if same != len(want) || all != len(want) {
			return fmt.Errorf("%s has %d entries, %d of them as acknowledged: want %d", m.Name, all, same, len(want))
		}
	}
	return nil
}

// checkAudit kills the members, so that no file is compressed or replaced meanwhile. It requires a record for each SVID
// that a workload has received, and measures the members' folders.
func (d *day) checkAudit() error {
	received := d.f.live.Load() + d.f.updates.Load()
	d.killAll()
	for _, m := range d.c.Members {
		var state float64
		err := filepath.WalkDir(filepath.Join(m.Dir, "data"), func(path string, e fs.DirEntry, err error) error {
			var info syscall.Stat_t
			switch {
			case err != nil:
				return err
			case strings.Contains(e.Name(), ".jsonl"):
				return d.out.countAudit(path)
			case e.Name() == "compressing.tmp": // part of the audit log
			case syscall.Stat(path, &info) == nil:
				state += float64(info.Blocks*512) / (1 << 20)
			}
			return nil
		})
		if err != nil {
			return fmt.Errorf("reading the folder of %s: %w", m.Name, err)
		}
		d.out.stateDisk = max(d.out.stateDisk, state)
	}
	if d.out.svids < float64(received) {
		return fmt.Errorf("workloads received %d SVIDs, and the audit logs record %.0f", received, d.out.svids)
	}
	return nil
}

// countAudit counts the workloads' SVIDs in an audit file, and the plain bytes of all records but those of operators.
func (o *outcome) countAudit(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	var text io.Reader = f
	if plain, compressed := strings.CutSuffix(path, ".zst"); compressed {
		if _, err := os.Stat(plain); err == nil { // the member was killed before it deleted that
			return nil
		}
		z, err := zstd.NewReader(f)
		if err != nil {
			return err
		}
		defer z.Close()
		text = z
	}
	lines := bufio.NewScanner(text)
	lines.Buffer(make([]byte, 1<<20), 16<<20) // the current file ends in some MiB of zeros
	for lines.Scan() {
		line := lines.Bytes()
		if !bytes.HasSuffix(line, []byte("}")) || bytes.Contains(line, []byte(`"action":"admin.`)) {
			continue
		}
		o.auditBytes += float64(len(line) + 1)
		if bytes.Contains(line, []byte(`"action":"issue.x509","outcome":"ok"`)) {
			o.svids++
		}
	}
	return lines.Err()
}
