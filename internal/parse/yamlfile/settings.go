package yamlfile

import (
	"fmt"
	"strings"
)

// SettingsError reports an invalid configuration file. A caller that generated the file can word Faults in its own
// terms, because its user has never seen the settings or the lines.
type SettingsError struct {
	Name   string // of the file
	Err    error  // all faults, with their lines
	Faults []SettingFault
}

func (e *SettingsError) Error() string { return fmt.Sprintf("configuration %s:\n%v", e.Name, e.Err) }
func (e *SettingsError) Unwrap() error { return e.Err }

// SettingFault is one thing that is wrong with a configuration file.
type SettingFault struct {
	Key  string // the path of the setting, such as log.level; empty for a fault of the whole file
	Text string // the problem and the remedy; for a wrong value it begins with Key
}

// Naming returns the text with another name for the setting.
func (f SettingFault) Naming(name string) string { return strings.Replace(f.Text, f.Key, name, 1) }
