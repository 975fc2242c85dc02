package check

import (
	"cmp"
	"fmt"
	"time"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks/memberfiles"
)

// ExamineLocal examines the files of the member whose configuration is in file. If file is empty it tries the default
// one, unless the member to examine is remote. Only a file that was named can cause an error.
func (r *Report) ExamineLocal(file string, remote bool) error {
	if file == "" && remote {
		return nil
	}
	path := cmp.Or(file, config.DefaultServerFile)
	c, err := config.LoadServer(path)
	if err == nil {
		examineFiles(r, memberfiles.Files{Config: c, ConfigPath: path})
		examineFirstStart(r, c)
		examineAgent(r, c)
	} else if file != "" {
		return fmt.Errorf("%w: %w", identity.ErrInvalid, err)
	}
	return nil
}

func examineFiles(r *Report, files memberfiles.Files) {
	run := func(name string, examine func(*memberfiles.Report)) {
		x := memberfiles.Report{Now: time.Now(), Check: name}
		examine(&x)
		r.Examined = append(r.Examined, name)
		r.merge(x.Findings)
	}
	run("files", files.ExaminePermissions)
	run("kek-here", files.ExamineKeyDisks)
	run("certificates", files.ExamineCertificates)
}
