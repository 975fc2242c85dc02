package config

import (
	"cmp"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
)

// fault is one thing that is wrong with a file.
type fault struct {
	key  string // the setting or section that it is about
	file string // empty unless it is in the shared file
	line int    // 0: unknown
	text string
	// alone is set if the setting's value is wrong whatever the other settings say.
	alone bool
	empty bool // the file has no settings at all
}

func (f fault) Error() string {
	text := f.text
	if f.line != 0 {
		text = fmt.Sprintf("line %d: %s", f.line, text)
	}
	if f.file != "" {
		text = f.file + ": " + text
	}
	return text
}

// Setting returns the path of the setting and the problem with it, for a caller that generated the file.
func (f fault) Setting() (key, problem string) { return f.key, strings.TrimPrefix(f.text, f.key) }

// faults collects what is wrong, each with the field and what to do.
type faults struct{ list []fault }

// add notes a fault. Its text begins with the path of the setting, by which report finds the line.
func (f *faults) add(format string, args ...any) {
	text := strings.ReplaceAll(fmt.Sprintf(format, args...), identity.ErrInvalid.Error()+": ", "")
	key := text[:strings.IndexAny(text+" ", " :[")]
	f.list = append(f.list, fault{key: key, text: text})
}

// value is like add, for a value that is wrong whatever the other settings say.
func (f *faults) value(format string, args ...any) {
	f.add(format, args...)
	f.list[len(f.list)-1].alone = true
}

func (f *faults) err() error {
	var errs []error
	for _, x := range f.list {
		errs = append(errs, fmt.Errorf("%w: %w", identity.ErrInvalid, x))
	}
	return errors.Join(errs...)
}

// defaultFrom returns the settings from which the default of a setting is made.
func defaultFrom(key string) []string {
	switch key {
	case "max_staleness":
		return []string{"x509_ttl"}
	case "seal.key", "audit.file.dir":
		return []string{"data_dir", "seal.key"}
	case "advertise":
		return []string{"listen", "name"}
	case "public.url", "public.spiffe_url", "public.tls.acme.hosts", "oidc.issuer":
		return []string{"listen", "advertise", "public.listen", "public.spiffe_listen", "public.url"}
	case "vault_api.audience":
		return []string{"trust_domain"}
	}
	return nil
}

// report joins the faults of reading and of checking, and leaves out each that may only follow from another.
func (d *decoder) report(name string, checked *faults) error {
	has := func(list []fault, key string) bool {
		return slices.ContainsFunc(list, func(f fault) bool { return f.key == key })
	}
	out := faults{slices.Clone(d.faults)}
	for _, f := range checked.list {
		file, line, written := d.locate(f.key)
		// What could not be read may be just what a check misses.
		if len(d.faults) > 0 && (!f.alone || !written || has(d.faults, f.key) || has(d.faults, "")) {
			continue
		}
		if !written && slices.ContainsFunc(defaultFrom(f.key), func(from string) bool {
			return from != f.key && has(checked.list, from)
		}) {
			continue
		}
		f.file, f.line = file, line
		out.list = append(out.list, f)
	}
	slices.SortStableFunc(out.list, func(a, b fault) int {
		return cmp.Or(cmp.Compare(a.file, b.file), cmp.Compare(uint(a.line-1), uint(b.line-1)))
	})
	if err := out.err(); err != nil {
		return fmt.Errorf("configuration %s:\n%w", name, err)
	}
	return nil
}

// blameFile replaces the faults of single keys by one, if the file is of a newer release or of the other program.
func (d *decoder) blameFile(version int, other reflect.Type, belongs string) {
	if version > Version {
		var f faults
		f.version(version)
		d.faults = []fault{{line: d.lines["version"], text: f.list[0].text}}
		return
	}
	foreign := 0
	for _, f := range d.faults {
		if _, known := d.lines[f.key]; known || !slices.Contains(keysOf(other), f.key) {
			return
		}
		foreign++
	}
	if foreign > 1 || foreign == 1 && d.faults[0].key == "attest" {
		first := d.faults[0]
		d.faults = []fault{{line: first.line, text: fmt.Sprintf("%s is a setting of %s", first.key, belongs)}}
	}
}
