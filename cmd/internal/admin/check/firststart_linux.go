package check

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"countersign.io/countersign/config"
	"countersign.io/countersign/server/member/firststart"
)

// examineFirstStart reports a first member on this machine that has started without data, and may not create a CA. It
// reads the data directory, because the member exits while a peer answers. Only root and the member can do that.
func examineFirstStart(r *Report, c *config.Server) {
	_, lockErr := os.Lstat(filepath.Join(c.DataDir, "lock"))
	_, dataErr := os.Lstat(filepath.Join(c.DataDir, "member.json"))
	if c.JoinTokenFile != "" || lockErr != nil || !errors.Is(dataErr, fs.ErrNotExist) {
		return
	}
	note, err := firststart.Read(c.DataDir)
	objection := note.Objection(time.Now())
	needsNoGrant := note.State == "" && c.Kubernetes.Forms()
	if err != nil || objection == "" || needsNoGrant {
		return
	}

	r.Examined = append(r.Examined, "first-start")
	r.Add(Error, "first-start", "member "+c.Name,
		"the member has no data, and does not create a new CA, because "+objection,
		"check that the disk of data_dir is mounted. Otherwise follow "+
			"docs/operate/cluster.md#a-member-has-lost-its-data")
}
