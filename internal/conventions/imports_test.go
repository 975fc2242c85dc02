package conventions

import (
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
)

// within reports whether a package lies under one of the directories in a list, which spaces separate. A directory does
// not include the parts below it, which have rules of their own. A leading "=" leaves out all subdirectories.
func within(pkg, list string) bool {
	return slices.ContainsFunc(strings.Fields(list), func(name string) bool {
		inOwnPart := len(areaOf(pkg)) > len(name)
		return name == "="+pkg || (under(pkg, name) && !inOwnPart)
	})
}

func isOurs(pkg string) bool { return areaOf(pkg) != "" }

func isTestCode(pkg string) bool {
	namedSo := isOurs(pkg) && strings.Contains(pkg+"/", "test/") && !strings.HasSuffix(pkg, "attest")
	return namedSo || under(pkg, "integration", "internal/testing", "server/cluster/backup/bucket/standin")
}

// anyOf forbids every import of the packages in a list.
func anyOf(list string) func(from, to string) bool {
	return func(_, to string) bool { return within(to, list) }
}

// onlyFor reserves the packages of each key for themselves and for the importers in its value.
func onlyFor(importers map[string]string) func(from, to string) bool {
	return func(from, to string) bool {
		for reserved, allowed := range importers {
			if within(to, reserved) && !within(from, reserved) && !within(from, allowed) {
				return true
			}
		}
		return false
	}
}

// A graph holds the imports of each package, under all build tags.
type graph map[string][]string

// importGraph returns the imports that a rule binds.
func importGraph(t *testing.T, r rule) graph {
	g := graph{}
	for _, s := range sources(t) {
		if !r.inTests && (s.test || isTestCode(s.pkg)) {
			continue
		}
		externalTest := strings.HasSuffix(s.file.Name.Name, "_test")
		for _, spec := range s.file.Imports {
			to, ours := strings.CutPrefix(strings.Trim(spec.Path.Value, `"`), module+"/")
			exempt := externalTest && ours && !r.external
			if !exempt && !slices.Contains(g[s.pkg], to) {
				g[s.pkg] = append(g[s.pkg], to)
			}
		}
	}
	return g
}

// violations returns the chains of imports that break the rule, such as "a > b > c".
func (r rule) violations(g graph) (found []string) {
	queue := slices.Clone(r.linkedBy)
	if len(queue) == 0 {
		queue = slices.Sorted(maps.Keys(g))
	}
	chains := map[string]string{}
	for _, pkg := range queue {
		chains[pkg] = pkg
	}
	for ; len(queue) > 0; queue = queue[1:] {
		from := queue[0]
		for _, to := range g[from] {
			chain := chains[from] + " > " + to
			if r.forbids(from, to) {
				found = append(found, chain)
			} else if chains[to] == "" {
				chains[to] = chain
				queue = append(queue, to)
			}
		}
	}
	return found
}

func TestLayerRules(t *testing.T) {
	for _, r := range rules {
		for _, chain := range r.violations(importGraph(t, r)) {
			t.Errorf("the import %s breaks the rule %q: %s", chain, r.name, r.reason)
		}
	}
}

func TestLayerRulesFindPlantedViolations(t *testing.T) {
	for _, r := range rules {
		t.Run(r.name, func(t *testing.T) {
			if len(r.planted) == 0 {
				t.Fatal("the rule has no planted violation, want at least one")
			}
			actual := importGraph(t, r)
			for _, planted := range r.planted {
				from, to, _ := strings.Cut(planted, " ")
				if actual[from] == nil || (isOurs(to) && !exists(to)) {
					t.Errorf("the violation %q names a package that does not exist", planted)
				}
				g := maps.Clone(actual)
				g[from] = append(slices.Clone(g[from]), to)
				got, want := r.violations(g), from+" > "+to
				if !slices.ContainsFunc(got, func(chain string) bool { return strings.HasSuffix(chain, want) }) {
					t.Errorf("violations = %q, want one that ends with %q", got, want)
				}
			}
		})
	}
}

func exists(directory string) bool {
	_, err := os.Stat(directory)
	return err == nil
}
