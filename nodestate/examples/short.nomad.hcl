job "example" {
  type = "service"

  group "main" {
    task "server" {
      driver = "exec"

      config {
        command = "/usr/bin/httpd"
      }
    }
  }
}
