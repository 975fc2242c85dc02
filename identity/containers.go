package identity

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// The selectors of containers and supplementary groups, spelled as SPIRE spells them. An agent asserts the first five.
// Members read the last two from the pod's status at the API server.
const (
	SelectorDockerLabel  = "docker:label"               // KEY:VALUE
	SelectorDockerImage  = "docker:image_id"            // the image's name, as the container was created with it
	SelectorDockerDigest = "docker:image_config_digest" // the image's ID, sha256:HEX
	SelectorExtraGID     = "unix:supplementary_gid"
	SelectorExtraGroup   = "unix:supplementary_group"

	SelectorContainerName  = "k8s:container-name"
	SelectorContainerImage = "k8s:container-image" // one value with the tag, and one with the digest
)

// MaxDockerLabels is how many labels of a container an agent reports.
const MaxDockerLabels = 32

// OfContainerOrGroup reports whether the selector is one of the above. Entries with them need level 4.
func (s Selector) OfContainerOrGroup() bool { return ofContainerOrGroup(s.Name()) }

func ofContainerOrGroup(name string) bool {
	switch name {
	case SelectorDockerLabel, SelectorDockerImage, SelectorDockerDigest, SelectorExtraGID, SelectorExtraGroup,
		SelectorContainerName, SelectorContainerImage:
		return true
	}
	return false
}

// NamesContainerOrGroup reports whether the entry selects by a container or a supplementary group.
func (e *Entry) NamesContainerOrGroup() bool {
	return slices.ContainsFunc(e.Selectors, Selector.OfContainerOrGroup)
}

var lowerHex = regexp.MustCompile(`^[0-9a-f]+$`)

// IsContainerID reports whether s is a container's full ID: 64 hexadecimal digits in lower case.
func IsContainerID(s string) bool { return len(s) == 64 && lowerHex.MatchString(s) }

// checkContainerOrGroup refuses a value that no workload can have.
func checkContainerOrGroup(name, value string) error {
	want := ""
	switch name {
	case SelectorDockerLabel:
		if key, _, ok := strings.Cut(value, ":"); !ok || key == "" {
			want = name + ":KEY:VALUE"
		}
	case SelectorDockerDigest:
		if sum, ok := strings.CutPrefix(value, "sha256:"); !ok || !IsContainerID(sum) {
			want = "the full image ID (sha256: followed by 64 lower-case hexadecimal digits)"
		}
	case SelectorDockerImage, SelectorContainerImage:
		if strings.ContainsAny(value, "*? ") {
			want = "an exact image name without wildcards, such as docker.io/library/nginx:1.27"
		}
	case SelectorExtraGID:
		if n, err := strconv.ParseUint(value, 10, 32); err != nil || strconv.FormatUint(n, 10) != value {
			want = "a numeric group ID. For a group name, use " + SelectorExtraGroup
		}
	case SelectorContainerName:
		if len(value) > 63 || strings.Contains(value, ".") || !labelPrefix.MatchString(value) {
			want = "a container name of up to 63 lower-case letters, digits and hyphens"
		}
	}
	if want != "" {
		return fmt.Errorf("%w: expected %s", ErrInvalid, want)
	}
	return nil
}
