package vaultimport

import (
	"slices"
	"strings"

	"countersign.io/countersign/secrets/secret"
)

// mount is a KV engine of version 2 whose secrets have been imported.
type mount struct {
	path   string // in Vault, with its final slash
	prefix string // of the secrets' names in Countersign; empty if they have none
	names  tree

	unusable []string // the sorted names of the secrets that cannot be imported
}

// tree maps each directory to the sorted names and directories in it. All are relative to the mount, whose own name is
// empty.
type tree map[string][]string

func newTree(names []string) tree {
	t := tree{}
	for _, name := range names {
		for name != "" {
			parent := parentOf(name)
			t[parent], name = append(t[parent], name), parent
		}
	}

	for directory, children := range t {
		slices.Sort(children)
		t[directory] = slices.Compact(children)
	}
	return t
}

func parentOf(name string) string {
	return name[:strings.LastIndex(strings.TrimSuffix(name, "/"), "/")+1]
}

// usable reports whether a policy may be written for a name or directory. A policy under a reserved prefix would give
// out database logins, and one on "/" would cover secrets that never were in Vault.
func (m *mount) usable(name string) bool {
	prefix := m.prefix + name
	return prefix != secret.Root && secret.CheckPrefix(prefix) == nil && !secret.Reserved(prefix)
}

// has reports whether the export lists a name.
func (m *mount) has(name string) bool {
	_, found := slices.BinarySearch(m.names[parentOf(name)], name)
	return found
}

// children returns what the rules might allow in a directory. That includes what they name, even if it does not exist.
func (m *mount) children(base, directory string, deciding acl) (children []string) {
	for _, v := range deciding {
		if !v.allowed {
			continue
		}
		children = append(children, withPrefix(m.names[directory], directory+v.prefixIn(base+directory))...)
		for _, name := range v.namesIn(base + directory) {
			children = append(children, directory+name)
		}
	}

	slices.Sort(children)
	return slices.DeleteFunc(slices.Compact(children), func(name string) bool { return !m.usable(name) })
}

// access is the translation of one token's rules.
type access struct {
	read, list []string // prefixes and names in Countersign
	expanded   []string // the paths of rules that were expanded over the exported names
	unlisted   []string // directories in Vault that the token may list, and its workload no longer can
	unnamed    []string // secrets in Vault that the token may read, and whose names cannot be imported

	onlyMetadata []string // prefixes and names in Countersign where the token may read the metadata, but not all values
}

// addOnlyMetadata must follow addReads for the values.
func (to *access) addOnlyMetadata(m *mount, a acl) {
	var metadata access
	metadata.addReads(m, a, m.path+"metadata/", "")
	if len(metadata.read) == 0 {
		return
	}

	readable := map[string]bool{}
	for _, prefix := range to.read {
		readable[prefix] = true
	}
	for _, name := range metadata.read {
		if readable[name+"/"] && !m.has(strings.TrimPrefix(name, m.prefix)) {
			continue // a rule for listing a directory, written without the final slash, often has read too
		}

		prefix := name
		for prefix != "" && !readable[prefix] {
			prefix = parentOf(prefix)
		}
		if prefix == "" {
			to.onlyMetadata = append(to.onlyMetadata, name)
		}
	}
}

// addUnnamed finds the secrets with unusable names that Vault allows reading.
func (to *access) addUnnamed(m *mount, a acl) {
	base := m.path + "data/"
	deciding, _ := a.below(base)
	for _, v := range deciding {
		if !v.allowed {
			continue
		}
		literal, _, _ := strings.Cut(strings.Join(v.segmentsBelow(base), "/"), "+")
		for _, name := range withPrefix(m.unusable, literal) {
			if decided, _ := deciding.decide(base + name); decided.text == v.text {
				to.unnamed = append(to.unnamed, m.path+name)
			}
		}
	}
}

// addReads finds the widest prefixes at or below a directory in which Vault allows reading every name, including
// names that do not exist yet. Elsewhere, it adds single secrets. The base is the mount's data/ or metadata/.
func (to *access) addReads(m *mount, a acl, base, directory string) {
	deciding, allowsAll := a.below(base + directory)
	if allowsAll && m.usable(directory) {
		to.read = append(to.read, m.prefix+directory)
		return
	}
	if !slices.ContainsFunc(deciding, func(v verdict) bool { return v.allowed }) {
		return
	}

	to.noteExpanded(deciding, base+directory)
	for _, child := range m.children(base, directory, deciding) {
		if strings.HasSuffix(child, "/") {
			to.addReads(m, deciding, base, child)
		} else if v, _ := deciding.decide(base + child); v.allowed {
			to.read = append(to.read, m.prefix+child)
		}
	}
}

// addLists is like addReads. Our capability list includes all subdirectories, so Vault must allow those too.
func (to *access) addLists(m *mount, a acl, directory string) {
	base := m.path + "metadata/"
	deciding, allowsAll := a.below(base + directory)
	surely, possibly := a.lists(base + directory)
	if surely && allowsAll && m.usable(directory) {
		to.list = append(to.list, m.prefix+directory)
		return
	}
	if possibly {
		to.unlisted = append(to.unlisted, m.path+directory)
	}
	if !slices.ContainsFunc(deciding, func(v verdict) bool { return v.allowed }) {
		return
	}

	to.noteExpanded(deciding, base+directory)
	for _, child := range m.children(base, directory, deciding) {
		if strings.HasSuffix(child, "/") {
			to.addLists(m, deciding, child)
		}
	}
}

func (to *access) noteExpanded(deciding acl, directory string) {
	for _, v := range deciding {
		if v.allowed && v.wildcardIn(directory) && !slices.Contains(to.expanded, v.text) {
			to.expanded = append(to.expanded, v.text)
		}
	}
}
