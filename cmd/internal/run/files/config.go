package files

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"net"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/fips"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/parse/textfile"
	"countersign.io/countersign/workloadapi/files"
)

// Config is the configuration file. docs/reference/files.md describes each key.
type Config struct {
	Version  int      `yaml:"version"`
	Endpoint string   `yaml:"endpoint"`
	Health   string   `yaml:"health"`
	Folders  []folder `yaml:"folders"`

	Once     bool          `yaml:"-"` // write the files, run no reload, and return
	LogLevel string        `yaml:"-"` // as in config.Log; empty: info
	helper   *helperHealth // set if the file is spiffe-helper's
}

// folder is a set of files that change together.
type folder struct {
	Path      string `yaml:"path"`
	Identity  string `yaml:"identity" empty:"leave it out to take the first SVID"`
	Hint      string `yaml:"hint" empty:"leave it out to take the first SVID"`
	Owner     string `yaml:"owner"`
	Group     string `yaml:"group"`
	Layout    string `yaml:"layout"`
	WhenEnded string `yaml:"when_ended"`
	Files     []file `yaml:"files"`
	Reload    []Hook `yaml:"reload"`

	child *child // spiffe-helper's cmd

	// These are for watch --write.
	standard bool                           // the files are those of Standard, in place of Files
	written  func(*workloadapi.X509Context) // if set, it is called once for each answer that has been written
}

// label names the folder in messages. Only spiffe-helper's configuration can leave the path empty.
func (d *folder) label() string {
	if d.Path == "" {
		return filepath.Dir(d.Files[0].Name)
	}
	return d.Path
}

type file struct {
	Name         string   `yaml:"name"`
	Format       string   `yaml:"format"`
	Holds        []string `yaml:"holds"`
	TrustDomain  string   `yaml:"trust_domain"`
	KeyForm      string   `yaml:"key_form"`
	PasswordFile string   `yaml:"password_file"`
	Alias        string   `yaml:"alias"`
	Audience     []string `yaml:"audience"`
	Mode         string   `yaml:"mode"` // text, so that 640 and 0640 are both octal

	mode        fs.FileMode
	modeSet     bool // spiffe-helper's configuration names the mode
	omitExpired bool // spiffe-helper's omit_expired
}

func (f *file) holds(part string) bool { return slices.Contains(f.Holds, part) }
func (f *file) isSecret() bool         { return f.holds("key") || f.Format == "jwt" }
func (f *file) isStore() bool          { return f.Format == "pkcs12" || f.Format == "jks" }
func (f *file) isJWTBundle() bool      { return f.Format == "jwks" || f.Format == helperJWKS }

// Load reads a configuration file of either kind, and reports all its faults. Errors wrap identity.ErrInvalid.
func Load(path string) (*Config, error) {
	data, err := input.Read(path)
	if err != nil {
		return nil, fmt.Errorf("%w: reading the configuration: %w", identity.ErrInvalid, err)
	}
	if data, err = textfile.Decode(data); err != nil {
		return nil, fmt.Errorf("%w: configuration %s: %v", identity.ErrInvalid, path, err)
	}
	parse := parseHelper
	if ext := strings.ToLower(filepath.Ext(path)); ext == ".yaml" || ext == ".yml" || hasVersionLine(data) {
		parse = parseYAML
	}
	c, err := parse(data)
	if before, _, found := strings.Cut(string(data), "\u00a0"); err != nil && found {
		err = fmt.Errorf("%w\nline %d has a no-break space. Replace it with a normal space",
			err, 1+strings.Count(before, "\n"))
	}
	if err != nil {
		return nil, fmt.Errorf("%w: configuration %s:\n%v", identity.ErrInvalid, path, err)
	}
	return c, nil
}

func hasVersionLine(data []byte) bool {
	return strings.Contains("\n"+string(data), "\nversion:")
}

// faults collects what is wrong with a configuration.
type faults struct {
	where string // the item that is being checked, with a colon
	errs  []error
}

func (f *faults) add(format string, args ...any) {
	f.errs = append(f.errs, errors.New(f.where+fmt.Sprintf(format, args...)))
}

// oneOf checks a setting. An empty one becomes the first choice.
func (f *faults) oneOf(key string, value *string, choices ...string) {
	if *value = cmp.Or(*value, choices[0]); !slices.Contains(choices, *value) {
		f.add("%s %q must be one of %s", key, *value, strings.Join(choices, ", "))
	}
}

func (f *faults) absolute(key, path string) {
	if !filepath.IsAbs(path) {
		f.add("%s %q must be an absolute path", key, path)
	}
}

func parseYAML(data []byte) (*Config, error) {
	var c Config
	if err := config.Decode(data, &c); err != nil {
		return nil, err
	}
	var f faults
	if c.Version != 1 {
		f.add("version %d is not supported. Set version: 1", c.Version)
	}
	if _, _, err := net.SplitHostPort(c.Health); c.Health != "" && err != nil {
		f.add("health %q must have the form host:port", c.Health)
	}
	if len(c.Folders) == 0 {
		f.add("folders is missing. List at least one directory to write to")
	}
	for i := range c.Folders {
		d := &c.Folders[i]
		f.where = fmt.Sprintf("folders[%d]: ", i)
		f.absolute("path", d.Path)
		d.Path = filepath.Clean(d.Path)
		if slices.ContainsFunc(c.Folders[:i], func(o folder) bool { return o.Path == d.Path }) {
			f.add("path %s is used twice. Give each item its own directory", d.Path)
		}
		d.complete(&f)
	}
	return &c, errors.Join(f.errs...)
}

func (d *folder) complete(f *faults) {
	if _, err := spiffeid.FromString(d.Identity); d.Identity != "" && err != nil {
		f.add("identity %q is not a valid SPIFFE ID: %v", d.Identity, err)
	}
	if d.Identity != "" && d.Hint != "" {
		f.add("give identity or hint, not both")
	}
	f.oneOf("layout", &d.Layout, "links", "plain", files.SPIFFELayout)
	if d.Layout == files.SPIFFELayout {
		d.completeSPIFFE(f)
	}
	f.oneOf("when_ended", &d.WhenEnded, "keep", "remove")
	f.nameOrNumber("owner", d.Owner)
	f.nameOrNumber("group", d.Group)
	if len(d.Files) == 0 {
		f.add("files is missing. List at least one file to write")
	}
	within := strings.TrimSuffix(f.where, ": ")
	for i := range d.Files {
		f.where = fmt.Sprintf("%s.files[%d]: ", within, i)
		d.Files[i].complete(f)
		if name := d.Files[i].Name; slices.ContainsFunc(d.Files[:i], func(o file) bool { return o.Name == name }) {
			f.add("name %q is used twice", name)
		}
	}
	for i := range d.Reload {
		f.where = fmt.Sprintf("%s.reload[%d]: ", within, i)
		d.Reload[i].complete(f)
	}
}

// nameOrNumber leaves a name to the keeper, because a dynamic user exists only while its service runs.
func (f *faults) nameOrNumber(key, text string) {
	if _, err := numberOf(text); err != nil && !isName(text) {
		f.add("%s %q must be a name, or a numeric ID from 0 to %d", key, text, math.MaxInt32)
	}
}

func (o *file) complete(f *faults) {
	if !files.IsName(o.Name) {
		f.add("name %q must be a file name without a slash, and must not begin with \"..\" or end in \".next\"", o.Name)
	}
	f.oneOf("format", &o.Format, "pem", "pkcs12", "jks", "jwt", "jwks", "bundle_map")
	if err := fips.Refuse("format jks, which uses SHA-1"); err != nil && o.Format == "jks" {
		f.add("%v: use pkcs12", err)
	}
	o.completeHolds(f)
	for _, k := range []struct {
		key, with string
		set, fits bool
	}{
		{"key_form", "a PEM file that holds the key", o.KeyForm != "", o.Format == "pem" && o.holds("key")},
		{"password_file", "format pkcs12 or jks", o.PasswordFile != "", o.isStore()},
		{"alias", "a keystore that holds the key", o.Alias != "", o.isStore() && o.holds("key")},
		{"audience", "format jwt", len(o.Audience) > 0, o.Format == "jwt"},
		{"trust_domain", "holds: [bundle]", o.TrustDomain != "", o.holds("bundle") && !o.holds("federated")},
	} {
		if k.set && !k.fits {
			f.add("%s can only be used with %s", k.key, k.with)
		}
	}
	f.oneOf("key_form", &o.KeyForm, "pkcs8", "sec1", "pkcs1")
	if td, err := spiffeid.TrustDomainFromString(o.TrustDomain); o.TrustDomain != "" &&
		(err != nil || td.Name() != o.TrustDomain) {
		f.add("trust_domain %q must be a bare name such as example.org", o.TrustDomain)
	}
	if o.Format == "jwt" && (len(o.Audience) == 0 || slices.Contains(o.Audience, "")) {
		f.add("audience is missing or empty. List the services that will receive the token")
	}
	if o.PasswordFile != "" {
		f.absolute("password_file", o.PasswordFile)
	} else if o.isStore() && o.holds("key") {
		f.add("password_file is required for a keystore that holds a private key")
	}
	if o.Alias = cmp.Or(o.Alias, "svid"); len(o.Alias) > 200 || !isPrintable(o.Alias) ||
		o.Alias != strings.ToLower(o.Alias) {
		f.add("alias %q must be at most 200 ASCII characters, in lower case because Java looks up aliases in lower "+
			"case", o.Alias)
	}
	if o.mode = 0o644; o.isSecret() {
		o.mode = 0o600
	}
	if o.Mode != "" {
		n, err := strconv.ParseUint(strings.TrimPrefix(o.Mode, "0o"), 8, 9)
		if o.mode = fs.FileMode(n); err != nil || n&0o400 == 0 {
			f.add("mode %q must be an octal mode that lets the owner read, such as 0640", o.Mode)
		} else if o.isSecret() && n&0o007 != 0 {
			f.add("mode %s gives every user access to a private key or token. Set owner or group instead", o.Mode)
		}
	}
}

func (o *file) completeHolds(f *faults) {
	parts := []string{"bundle", "federated"}
	switch {
	case o.Format == "jwt":
		if len(o.Holds) > 0 {
			f.add("the setting \"holds\" cannot be used with format jwt")
		}
		return
	case o.Format == "pem":
		parts = append(parts, "key", "chain", "leaf", "intermediates")
	case o.isStore():
		parts = append(parts, "key", "chain")
		if o.holds("key") != o.holds("chain") {
			f.add("for a keystore, the setting \"holds\" must list both key and chain, or neither")
		}
	case len(o.Holds) == 0 && o.Format == "jwks":
		o.Holds = []string{"bundle"}
	case len(o.Holds) == 0:
		o.Holds = parts
	}
	if len(o.Holds) == 0 {
		f.add("the setting \"holds\" is missing. List what the file should contain, from %s", strings.Join(parts, ", "))
	}
	for i, part := range o.Holds {
		if !slices.Contains(parts, part) || slices.Contains(o.Holds[:i], part) {
			f.add("the setting \"holds\" has an unknown or repeated value %q. Format %s supports %s",
				part, o.Format, strings.Join(parts, ", "))
		}
	}
}

func isPrintable(s string) bool {
	return !strings.ContainsFunc(s, func(r rune) bool { return r < ' ' || r > '~' })
}
