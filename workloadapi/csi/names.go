package csi

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"unicode/utf8"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/workloadapi/files"
)

// istioSocketName is where Istio looks for the socket. If it finds none there, it silently uses its own CA.
const istioSocketName = "socket"

// linkSocket gives a volume's socket its other names. The links outlast a restart of the agent, so the volume's record
// need not mention them.
func (w *wanted) linkSocket(folder string) error {
	names := []string{istioSocketName}
	if w.spire {
		names = spireSocketNames
	}
	for _, name := range names {
		if err := os.Symlink(socketName, filepath.Join(folder, name)); err != nil && !errors.Is(err, fs.ErrExist) {
			return fmt.Errorf("creating a link to the volume's socket: %w", err)
		}
	}
	return nil
}

// fileNames are the names that a volume chooses for its X.509 files. An empty name means the default.
type fileNames struct {
	Cert   string `json:"cert,omitempty"`
	Key    string `json:"key,omitempty"`
	Bundle string `json:"bundle,omitempty"`
}

func (n fileNames) orDefaults() fileNames {
	return fileNames{cmp.Or(n.Cert, "svid.pem"), cmp.Or(n.Key, "key.pem"), cmp.Or(n.Bundle, "bundle.pem")}
}

func checkFileName(attribute, name string) error {
	invisible := func(r rune) bool { return r == ' ' || r == utf8.RuneError || !identity.IsPrintable(r) }
	if !files.IsName(name) || strings.HasPrefix(name, ".") || strings.ContainsFunc(name, invisible) {
		return fmt.Errorf("%w: volume attribute %s has the invalid file name %s. Use 1 to 250 bytes of text without "+
			"spaces or slashes. The name must not begin with a dot or end in .next",
			identity.ErrInvalid, attribute, quote(name))
	}
	// Every such name is reserved, because a federation can be added while the pod runs.
	if strings.HasPrefix(name, federatedPrefix) && strings.HasSuffix(name, ".pem") {
		return nameTaken(attribute, name, "the bundle of a federated trust domain")
	}
	return nil
}

func checkLayout(layout string) error {
	if layout != files.SPIFFELayout {
		return fmt.Errorf("%w: volume attribute %s is %s, but must be %q. Remove it to get the default files",
			identity.ErrInvalid, layoutAttribute, quote(layout), files.SPIFFELayout)
	}
	return nil
}

// checkNames makes sure that no two things in the volume have the same name.
func (w *wanted) checkNames() error {
	if w.Layout != "" {
		if !w.Files || w.Names != (fileNames{}) {
			return fmt.Errorf("%w: volume attribute %s writes files with fixed names. Remove %s, %s, %s and %s",
				identity.ErrInvalid, layoutAttribute, filesAttribute, certAttribute, keyAttribute, bundleAttribute)
		}
		return checkLayout(w.Layout)
	}
	if w.Names != (fileNames{}) && !w.Files {
		return fmt.Errorf("%w: the volume attributes %s, %s and %s need %s: \"true\"",
			identity.ErrInvalid, certAttribute, keyAttribute, bundleAttribute, filesAttribute)
	}
	taken := map[string]string{
		socketName: "a socket", istioSocketName: "a socket", mesh.CaptureSocket: "a socket",
		secretsDir: "the directory of secrets",
	}
	for _, j := range w.JWTs {
		taken[jwtPrefix+j.Name] = "a JWT-SVID"
	}
	names := w.Names.orDefaults()
	for _, f := range []struct{ attribute, name string }{
		{certAttribute, names.Cert}, {keyAttribute, names.Key}, {bundleAttribute, names.Bundle},
	} {
		if err := checkFileName(f.attribute, f.name); err != nil {
			return err
		}
		if other := taken[f.name]; other != "" {
			return nameTaken(f.attribute, f.name, other)
		}
		taken[f.name] = "its " + f.attribute
	}
	return nil
}

func nameTaken(attribute, name, other string) error {
	return fmt.Errorf("%w: the volume cannot use the name %s both for its %s and for %s. Choose another name",
		identity.ErrInvalid, quote(name), attribute, other)
}
