package rollout

import (
	"crypto/x509"
	"maps"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/internal/parse/certfile"
)

// These kinds of holder verify a server by certificates that an admin has given.
const (
	Database    Kind = "database"
	Provider    Kind = "provider"
	KubeCluster Kind = "CA of kube cluster"
	Kubeconfig  Kind = "kubeconfig of kube cluster"
	Setting     Kind = "setting"
)

// Copy is a record or a setting with CA certificates, among which may be a root of ours.
type Copy struct {
	Holder
	PEM []byte
	// Update says what to do with a file that has the new certificates.
	Update string

	// Follows says that our roots in it stand for the current ones. Only then are the remaining fields set.
	Follows bool
	// Lag says which of its programs lack the new root; empty: none is known to.
	Lag string
	// Stuck says that they will not get it by themselves. Otherwise Until is when the last of their logins expires.
	Stuck bool
	Until time.Time
}

// Todo says how to repair a copy that does not follow.
func (c Copy) Todo() string {
	return "if the server behind it presents one of our SVIDs, add the new root to the file before that root signs, " +
		"and " + c.Update + ". Remove the old root after its revocation. To get the roots, run: `countersign " +
		"bundle show --format pem`"
}

// HoldsRoot reports whether one of the PEM certificates is the root, which is in DER.
func HoldsRoot(pem, root []byte) bool { return rootcert.In(root, certificatesIn(pem)...) }

// CreatedRoots returns the certificates of a copy that Countersign has created, for whichever trust domain.
func (c Copy) CreatedRoots() [][]byte {
	return slices.DeleteFunc(certificatesIn(c.PEM), func(der []byte) bool {
		cert, err := x509.ParseCertificate(der)
		return err != nil || !identity.NamedAsOurs(cert)
	})
}

func certificatesIn(pem []byte) (all [][]byte) {
	blocks, _ := certfile.Blocks(pem) // other checks report damage
	for _, b := range blocks {
		all = append(all, b.Bytes)
	}
	return all
}

// Copies lists the records and this member's settings that have CA certificates. fresh is the authority that a rotation
// has prepared, or nil.
func (l *List) Copies(fresh *identity.Authority) (all []Copy) {
	if l.Databases != nil {
		all = l.Databases(fresh)
	}
	add := func(kind Kind, name string, pem []byte, update string) {
		all = append(all, Copy{Holder: Holder{Kind: kind, Name: name}, PEM: pem, Update: update})
	}
	if l.Providers != nil {
		for _, p := range l.Providers() {
			add(Provider, p.Name, p.CAPEM, `repeat "countersign idp add NAME" with --replace and that --ca-file`)
		}
	}
	if l.KubeconfigRoots != nil {
		for _, k := range l.Records.KubeClusters() {
			update := `repeat "countersign kube add NAME" with --replace and that --ca-file`
			if k.Joined() {
				update = `repeat "countersign kube join NAME" with that --ca-file`
			}
			add(KubeCluster, k.Name, k.CAPEM, update)
			if k.Kubeconfig != "" && !k.Joined() {
				add(Kubeconfig, k.Name, l.KubeconfigRoots(k.Kubeconfig), restartMembers)
			}
		}
	}
	if l.CAFiles != nil {
		files := l.CAFiles()
		for _, setting := range slices.Sorted(maps.Keys(files)) {
			add(Setting, setting, files[setting], restartMembers)
		}
	}
	return all
}

const restartMembers = "restart the members one at a time once all have that file"

// judgeCopies names the copies that a new root concerns.
func (l *List) judgeCopies(r *Replacement) (all []Status) {
	if r.keepsRoot() {
		return nil
	}
	for _, c := range l.Copies(r.New) {
		s := Status{Holder: c.Holder, State: NotYet}
		switch {
		case c.Stuck:
			s.Why, s.Todo = "some of its clients will not get the new root by themselves", c.Lag
		case c.Lag != "":
			s.Why = c.Lag
		case c.Follows:
			s.Why = "follows our roots, and running programs get the new field ca automatically. A program that " +
				"reads the field only at its start needs a restart before the new root signs"
			if r.New != nil {
				s.State = HasIt
			}
		case !HoldsRoot(c.PEM, r.Old.Anchor()), r.New != nil && HoldsRoot(c.PEM, r.New.Anchor()):
			continue
		default:
			s.Why, s.Todo = "has a copy of the old root, which a rotation does not update", c.Todo()
		}
		all = append(all, s)
	}
	return all
}
