# The source of recorded_agent_job.json: "sent" is `nomad job run -output` of this file,
# "stored" is what a Nomad 1.6.3 server made of it, which is what its agents get.
job "shop" {
  group "web" {
    max_client_disconnect = "1h"
    network {
      port "http" { to = 80 }
      port "admin" {
        static       = 9000
        host_network = "private"
      }
      dns { servers = ["192.0.2.53"] }
    }
    restart { attempts = 5 }
    volume "data" {
      type   = "host"
      source = "disk"
    }
    service {
      port = "http"
      task = "server"
      tags = ["a"]
      meta { owner = "me" }
      check_restart { limit = 3 }
      check {
        type     = "http"
        path     = "/"
        interval = "5s"
        timeout  = "1s"
        header { Accept = ["text/plain"] }
        check_restart { grace = "9s" }
      }
      check {
        name      = "open"
        type      = "tcp"
        interval  = "5s"
        timeout   = "1s"
      }
    }
    service { name = "${BASE}-x" }
    task "setup" {
      driver = "raw_exec"
      config { command = "/bin/true" }
      lifecycle { hook = "prestart" }
      logs { disabled = true }
      service { name = "${JOB}-${TASK}" }
    }
    task "server" {
      driver = "exec"
      config {
        command = "server"
        args    = ["${NOMAD_PORT_http}"]
      }
      kill_signal = "SIGTERM"
      restart {
        delay            = "1s"
        render_templates = true
      }
      volume_mount {
        volume      = "data"
        destination = "/data"
      }
      artifact { source = "https://example.com/a.tgz" }
      artifact {
        source = "https://example.com/b.txt"
        mode   = "file"
        options { archive = "false" }
        headers { Accept = "*/*" }
      }
      template {
        data          = "{{ env \"NOMAD_PORT_http\" }}"
        destination   = "local/port"
        change_mode   = "signal"
        change_signal = "sigusr1"
        uid           = 7
        wait {
          min = "1s"
          max = "2s"
        }
      }
      template {
        source      = "local/b.txt"
        destination = "local/env"
        env         = true
        change_mode = "script"
        change_script { command = "/bin/true" }
      }
      service {
        port = "admin"
        check {
          type     = "script"
          command  = "/bin/true"
          interval = "5s"
          timeout  = "1s"
        }
      }
    }
  }
}
